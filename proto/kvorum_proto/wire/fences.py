"""Parses ``Submission.fences``."""

from functools import lru_cache
from typing import Final

from google.protobuf.message import DecodeError

from kvorum_proto.command_pb2 import FenceList

FENCES_MAX: Final = 1024
FENCES_BYTES_MAX: Final = 64 << 10
"""Fences count towards no configured limit. These two bound the work for one command."""


def fences_in(encoded: bytes) -> tuple[tuple[bytes, int], ...]:
    """Return the key and the token of each fence, or nothing if the list is invalid.

    Admission rejects an invalid list, so no entry contains one.
    """
    return _parse(encoded) if 0 < len(encoded) <= FENCES_BYTES_MAX else ()


@lru_cache(maxsize=256)
def _parse(encoded: bytes) -> tuple[tuple[bytes, int], ...]:
    try:
        message = FenceList.FromString(encoded)
    except DecodeError:
        return ()
    message.DiscardUnknownFields()
    if message.ByteSize() != len(encoded) or len(message.fences) > FENCES_MAX:
        return ()
    return tuple([(fence.key, fence.token) for fence in message.fences])
