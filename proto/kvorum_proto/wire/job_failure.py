"""The record of a job's last failure, which a delayed or failed job stores (see `queue_keys`).

The record is the text of the error, and a last line with the time and the worker. Records that
release 0.6 has stored lack that line.
"""

import re
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

RECORD_BYTES_MAX = 1000
"""A node accepts a failure even over its storage quota, so the record must be small."""

PAYLOAD_LOST = "the job's payload is lost; remove the job"
UNFINISHED = "the job has used its deliveries; its last consumer may have crashed"
STATE_LOST = "the job's state is lost, so it is not delivered; retry or remove the job by its id"

_EPOCH = datetime.fromtimestamp(0, UTC)
_TIME_MS_MAX = 1 << 47
"""A time before the year 10000, so that a wrong clock cannot make the conversion fail."""
_RECORD = re.compile(r"(.*)\n\(failed at (\d{4}-[-\dT:.]+\+00:00)(?: on (.+))?\)", re.DOTALL)


class Failure(NamedTuple):
    error: str | None = None
    worker: str | None = None
    failed_at: float | None = None
    """In Unix seconds."""


def encode_failure(error: bytes, worker: bytes, now_ms: int) -> bytes:
    """Return the record of a failure. Truncate `error` if the record would be too large.

    >>> encode_failure(b"OSError: down", b"web-1", 1500)
    b'OSError: down\\n(failed at 1970-01-01T00:00:01.500+00:00 on web-1)'
    """
    time = _EPOCH + timedelta(milliseconds=min(now_ms, _TIME_MS_MAX))
    place = b" on " + worker[: RECORD_BYTES_MAX // 2] if worker else b""
    last_line = b"\n(failed at %b%b)" % (time.isoformat(timespec="milliseconds").encode(), place)
    return error[: RECORD_BYTES_MAX - len(last_line)] + last_line


def decode_failure(record: bytes) -> Failure:
    """Parse `record`, which is empty if the job has not failed.

    >>> decode_failure(encode_failure(b"OSError: down", b"web-1", 1500))
    Failure(error='OSError: down', worker='web-1', failed_at=1.5)
    >>> decode_failure(b"OSError: stored by release 0.6")
    Failure(error='OSError: stored by release 0.6', worker=None, failed_at=None)
    """
    text = record.decode(errors="replace")
    if parts := _RECORD.fullmatch(text):
        try:
            return Failure(parts[1], parts[3], datetime.fromisoformat(parts[2]).timestamp())
        except ValueError:  # the line belongs to an error that release 0.6 has stored
            pass
    return Failure(text or None)
