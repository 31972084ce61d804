"""Whether a group rejects writes, because a final backup must contain all of them.

Each group stores an *epoch* that only grows, and is frozen while the epoch is odd. A duplicate or
late ``Freeze`` command therefore has no effect. The client library chooses the epochs (see
``kvorum/_cluster/freeze.py``).

A frozen partition rejects commands when it applies them, so a retry of an earlier write still gets
its stored result. Transactions that are already prepared can finish. Leases are not renewed, so
that no client keeps a lock that the restored cluster can pass on. They do not expire either, so
that the backup has their keys.
"""

import struct
from typing import Final

from kvorum_proto.command_pb2 import Error, ErrorCode, Freeze, Result
from kvorum_server.storage.overlay import Overlay
from kvorum_server.storage.rows import FREEZE, MetaRow

EPOCH: Final = struct.Struct(">Q")
EPOCH_MAX: Final = 2**64 - 2
"""Even, so that every freeze can be ended."""

FROZEN_MESSAGE: Final = (
    "the cluster is frozen for a final backup and rejects writes; use the cluster that is restored "
    "from that backup, or run 'kvorum cluster resume'"
)
FROZEN_ERROR: Final = Error(code=ErrorCode.FROZEN, message=FROZEN_MESSAGE)


class FreezeState:
    __slots__ = ("_key", "_overlay", "epoch", "is_frozen")

    def __init__(self, space: int, overlay: Overlay) -> None:
        self._overlay = overlay
        self._key = MetaRow.key(space) + FREEZE
        row = overlay.get(self._key)
        self.epoch: int = 0 if row is None else EPOCH.unpack(row)[0]
        self.is_frozen = self.epoch % 2 == 1

    def apply(self, command: Freeze, index: int) -> bytes:
        """Apply `command` as part of the entry `index`, and return the encoded Result."""
        result = Result()
        result.freeze.previous_epoch = self.epoch
        result.freeze.index = index
        if command.epoch > self.epoch:
            self.epoch = min(command.epoch, EPOCH_MAX)
            self.is_frozen = self.epoch % 2 == 1
            self._overlay.put(self._key, EPOCH.pack(self.epoch))
        return result.SerializeToString()
