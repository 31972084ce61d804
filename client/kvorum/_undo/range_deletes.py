"""Recognize the steps of a range delete, which the history does not link.

A range delete has one or more steps in each partition, in key order. In doubt, steps stay apart:
a change that is listed as two can be undone twice, but a joined one would restore unrelated keys.
"""

import string
from dataclasses import dataclass, field
from os.path import commonprefix

from kvorum_proto.command_pb2 import HistoryEvent

RANGE_SIGNATURE = "range."
"""Starts the signature of a range delete."""
FULL_STEP_KEYS = 1000
STEPS_MAX = 150
"""The revisions of all steps must fit in a URL."""
_ALPHANUMERIC = (string.ascii_letters + string.digits).encode()


def common_prefix(keys: list[bytes]) -> bytes:
    return commonprefix(keys) or b""  # noqa: RUF071 - not paths


def may_be_step(write: list[HistoryEvent]) -> bool:
    """Return whether `write` consists of a client's dated deletes outside a transaction."""
    first = write[0]
    if first.author.transaction or first.author.expired or not first.time_us:
        return False
    return not any(change.item.version for change in write)


def _stem(keys: list[bytes]) -> bytes:
    """Estimate the deleted prefix. A few keys often share a longer one by chance.

    >>> _stem([b"app/10", b"app/17"]), _stem([b"job10", b"job17"])
    (b'app/', b'job')
    """
    prefix = common_prefix(keys)
    return prefix.rstrip(_ALPHANUMERIC) or prefix.rstrip(string.digits.encode())


@dataclass(slots=True)
class RangeDelete:
    """The steps found so far, from the newest to the oldest."""

    signature: str
    user: int
    stem: bytes
    time_us: int
    """The time of the oldest step."""
    steps: int = 0
    lowest_keys: dict[int, bytes] = field(default_factory=dict)
    """The lowest deleted key of each group."""

    @classmethod
    def ending_with(cls, group: int, write: list[HistoryEvent]) -> "RangeDelete":
        """Return a range delete to which `write` is yet to be added."""
        first = write[0]
        signature = f"{RANGE_SIGNATURE}{group}.{first.item.mod_revision}"
        stem = _stem([change.item.key for change in write])
        return cls(signature, first.author.user, stem, first.time_us)

    def accepts(self, group: int, write: list[HistoryEvent]) -> bool:
        """Return whether the author and the keys of `write` fit another step."""
        if write[0].author.user != self.user:
            return False
        keys = [change.item.key for change in write]
        if len(keys) == 1:
            # This is a single delete, unless the partition had only one key of the range.
            return group not in self.lowest_keys and keys[0].startswith(self.stem)
        if group in self.lowest_keys:
            if max(keys) >= self.lowest_keys[group] or self.steps >= STEPS_MAX:
                return False
            # A full step may end exactly at the end of a folder.
            if len(keys) == FULL_STEP_KEYS and common_prefix([self.stem, *keys]):
                return True
        stem = _stem(keys)
        return stem.startswith(self.stem) or self.stem.startswith(stem)

    def add(self, group: int, write: list[HistoryEvent]) -> None:
        keys = [change.item.key for change in write]
        if len(keys) > 1:
            self.stem = common_prefix([self.stem, _stem(keys)])
        self.time_us = min(self.time_us, write[0].time_us)
        self.steps += 1
        self.lowest_keys[group] = min(keys)
