"""Repairs the invalid ``:authority`` headers that some versions of etcd's Go client send.

Version 3.5.0, which CoreDNS 1.8.4 contains, sends ``#initially=[http://host:port]``. Version 3.4
sends the whole URL when it connects to one member, as ``etcdctl endpoint status --cluster`` does.
etcd accepts the value, but libnghttp2 resets the stream and ``ngh2`` cannot turn that check off.
The value is therefore overwritten before libnghttp2 reads it.
"""

import re
from typing import Final

from kvorum_server.transport.http2.engine import HEADER_BYTES_MAX

PREFACE_BYTES: Final = 24
FRAME_HEADER_BYTES: Final = 9
HEADERS_FRAME: Final = 0x1
HUFFMAN_FLAG: Final = 0x80

INVALID_AUTHORITY: Final = re.compile(
    rb"\x41"  # a literal field that is named by entry 1 of HPACK's static table
    rb"([^\x7f\xff]|[\x7f\xff][\x80-\xff]?[\x00-\x7f])"  # the length of the value
    rb"(?=#initially=|\xff\xa3\x54\x64\x98\x74\x51\xea"  # its start, plain or Huffman-coded
    rb"|http://|\x9d\x29\xae\xe3\x0c"
    rb"|https://|\x9d\x29\xad\x17\x18)"
)


class AuthorityRepair:
    """Replaces invalid ``:authority`` headers in the bytes that a client sends on one HTTP/2
    connection.
    """

    def __init__(self) -> None:
        self.is_needed = True
        """Whether received bytes must still be checked for invalid ``:authority`` headers. It
        becomes False if the connection's first request has no invalid one.
        """
        self._is_first_request = True
        self._pass_bytes = PREFACE_BYTES
        self._incomplete = b""

    def filter(self, data: bytes) -> bytes:
        """Return the received bytes `data` with every invalid ``:authority`` header replaced.

        An incomplete frame header or HEADERS frame is held back and returned by a later call.
        """
        buffer, start = bytearray(self._incomplete + data), self._pass_bytes
        while self.is_needed and start + FRAME_HEADER_BYTES <= len(buffer):
            length = int.from_bytes(buffer[start : start + 3])
            end = start + FRAME_HEADER_BYTES + length
            if buffer[start + 3] == HEADERS_FRAME and length <= HEADER_BYTES_MAX:
                if end > len(buffer):
                    break
                was_invalid = _repair(buffer, start + FRAME_HEADER_BYTES, end)
                self.is_needed = was_invalid or not self._is_first_request
                self._is_first_request = False
            start = end
        if not self.is_needed:
            start = len(buffer)
        self._pass_bytes, self._incomplete = max(start - len(buffer), 0), bytes(buffer[start:])
        return bytes(buffer[:start])


def _repair(buffer: bytearray, start: int, end: int) -> bool:
    """Overwrite an invalid HTTP/2 ``:authority`` value in ``buffer[start:end]`` with a valid
    placeholder. Return whether such a value was found.
    """
    found = INVALID_AUTHORITY.search(buffer, start, end)
    if found is None:
        return False
    first, *continuation = found[1]
    length = first & ~HUFFMAN_FLAG
    length += sum((byte & 0x7F) << 7 * index for index, byte in enumerate(continuation))
    if found.end() + length > end:
        return False
    # The plain replacement is no longer than the decoded original. The server's HPACK table
    # therefore keeps every entry that the client's table has, and later references stay valid.
    buffer[found.start(1)] = first & ~HUFFMAN_FLAG
    buffer[found.end() : found.end() + length] = b"x" * length
    return True
