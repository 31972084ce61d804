"""Freeze the cluster for a final backup, and resume its writes.

A group is frozen while its epoch is odd, and a `Freeze` command can only raise the epoch. Each
final backup chooses its own epoch, so it can detect a resume, and cannot end a later freeze.
"""

import contextlib
from collections.abc import AsyncIterator, Sequence

from kvorum._core.results import BACKUP_HEADER, Decoder
from kvorum._core.routing import CATALOG_GROUP
from kvorum._errors import InvalidRequest, KvorumError, Unavailable, UnknownOutcome
from kvorum._io.caller import Caller, first_error
from kvorum._io.logger import LOGGER
from kvorum_proto.backup_pb2 import BackupHeader
from kvorum_proto.command_pb2 import CommandBatch, Freeze, FreezeResult, Query, Submission

FREEZE: Decoder[FreezeResult] = Decoder("freeze", lambda result: result.freeze)

RANDOM_BITS = 32
"""The low bits of an epoch, which distinguish concurrent freezes. The other bits are a counter."""


class FinalBackup:
    """The freeze of one final backup."""

    def __init__(self, caller: Caller, timeout: float) -> None:
        self._caller = caller
        self._timeout = timeout
        self._groups: list[int] = []
        self.epoch = 0
        self._may_have_file = False
        """Whether a complete final backup of this or an earlier call may exist."""
        self.indexes: dict[int, int] = {}
        """The log index at which each partition was frozen."""
        self.header = BackupHeader()
        """The users and limits of the frozen catalog."""

    @contextlib.asynccontextmanager
    async def frozen(self) -> AsyncIterator[None]:
        """Freeze the cluster. If the block fails, resume the writes if that is safe."""
        await self._choose_epoch()
        try:
            await self._freeze()
            yield
        except BaseException:
            if self._may_have_file or not await self._cancel():
                LOGGER.error(
                    "the final backup failed, and the cluster may still be frozen; save a final "
                    "backup again, or run 'kvorum cluster resume'"
                )
            raise

    async def complete(self) -> None:
        """Raise unless every group is still in this freeze. Call this before the file's last write,
        after which a failure leaves the cluster frozen.
        """
        results = await _raise_epoch(self._caller, self._groups, 0, self._timeout)
        if any(result.previous_epoch != self.epoch for result in results):
            raise InvalidRequest(
                "the backup is not final, because 'kvorum cluster resume' or another final backup "
                "ran meanwhile; check 'kvorum status', and start the backup again"
            )
        self._may_have_file = True

    async def _choose_epoch(self) -> None:
        """Fails without a change if a group is unavailable or the user lacks a permission."""
        caller = self._caller
        table = await caller.table("backup", self._timeout)
        await self._read_header()
        self._groups = [CATALOG_GROUP, *table.groups]
        results = await _raise_epoch(caller, self._groups, 0, self._timeout)
        self._may_have_file = all(result.previous_epoch % 2 for result in results)
        counter = max(result.previous_epoch for result in results) >> RANDOM_BITS
        random = caller.environment.randomness.getrandbits(RANDOM_BITS - 1)
        self.epoch = (counter + 1) << RANDOM_BITS | random | 1

    async def _freeze(self) -> None:
        was_frozen = self._may_have_file
        results = await _raise_epoch(self._caller, self._groups, self.epoch, self._timeout)
        # Another final backup may have run since this one chose its epoch.
        self._may_have_file = was_frozen or all(
            result.previous_epoch % 2 and result.previous_epoch != self.epoch for result in results
        )
        self.indexes = {
            group: result.index for group, result in zip(self._groups, results, strict=True)
        }
        await self._read_header()

    async def _read_header(self) -> None:
        route = self._caller.dispatcher.route(CATALOG_GROUP)
        query = Query(backup_header={})
        encoded = await self._caller.query(route, query, BACKUP_HEADER, self._timeout)
        self.header = BackupHeader.FromString(encoded)

    async def _cancel(self) -> bool:
        """End this freeze, and return whether every group has confirmed that."""
        try:
            await _raise_epoch(self._caller, self._groups, self.epoch + 1, self._timeout)
        except KvorumError:
            return False
        return True


async def resume(caller: Caller, timeout: float) -> bool:
    """End any freeze, and return whether a group was frozen."""
    table = await caller.table("resume_writes", timeout)
    # Only the catalog is asked first, so that a lost partition does not keep the others frozen.
    (catalog,) = await _raise_epoch(caller, [CATALOG_GROUP], 0, timeout)
    highest = catalog.previous_epoch
    was_frozen = False
    while True:
        epoch = highest + highest % 2
        results = await _raise_epoch(caller, [CATALOG_GROUP, *table.groups], epoch, timeout)
        was_frozen |= any(result.previous_epoch % 2 for result in results)
        highest = max(result.previous_epoch for result in results)
        if highest <= epoch:
            return was_frozen


async def _raise_epoch(
    caller: Caller, groups: Sequence[int], epoch: int, timeout: float
) -> list[FreezeResult]:
    batch = CommandBatch(submissions=[Submission(freeze=Freeze(epoch=epoch))])
    routes = map(caller.dispatcher.route, groups)
    calls = [caller.start_idempotent(route, batch, FREEZE, timeout) for route in routes]
    outcomes = await caller.outcomes(calls)
    if errors := [outcome for outcome in outcomes if isinstance(outcome, BaseException)]:
        error = first_error(errors)
        if isinstance(error, UnknownOutcome) and not epoch:  # the command changes nothing
            raise Unavailable(f"a partition is unavailable: {error}") from error
        raise error
    return [future.result() for _, future in calls]
