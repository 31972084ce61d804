"""Mutants that omit one step of a read across partitions. See ``consensus.py`` for conventions."""

from kvorum._kv.ranges import cuts
from kvorum._kv.ranges.reservation import Reservation
from kvorum_proto.command_pb2 import Query
from kvorum_server.kv.commands.lock_table import LockTable


def read_floor_with_pages(patch):
    """A scan requests its pages without waiting for the revisions of all partitions."""

    async def floor_and_cut(timeline, query, countdown, *decoder):
        floor, cut = {}, cuts.Cut({})
        for group in timeline.groups:
            one = cuts.replace(timeline, groups=(group,), timeout=countdown.remaining)
            floor |= await cuts._floor(one)
            read = await cuts._read(one, query, *decoder)
            cut.revisions.update(read.revisions)
            cut.first_pages.extend(read.first_pages)
        return floor, cut

    patch.setattr(cuts, "_floor_and_cut", floor_and_cut)


def scan_past_locks(patch):
    """A scan does not wait for the transactions that have locked keys in its range."""
    original = cuts._read

    async def read(timeline, query, *decoder):
        query = Query.FromString(query.SerializeToString())
        query.range.ignores_locks = len(timeline.groups) > 1
        return await original(timeline, query, *decoder)

    patch.setattr(cuts, "_read", read)


def skip_history_check(patch):
    """A scan accepts its revisions without checking the history for transactions."""

    async def is_whole(timeline, floor, cut):
        return True

    patch.setattr(cuts, "_is_whole", is_whole)


def scan_without_reservation(patch):
    """A scan retries without a reservation, so steady transactions starve it."""

    class NoReservation(Reservation):
        async def acquire(self, hold_seconds, deadline):
            return False

    patch.setattr(cuts, "Reservation", NoReservation)


def read_past_shared_increment(patch):
    """Reads ignore the shared lock of increments that are prepared but not yet applied."""
    original = LockTable.may_read

    def may_read(self, key, *arguments):
        return key in self._adders or original(self, key, *arguments)

    patch.setattr(LockTable, "may_read", may_read)
    patch.setattr(LockTable, "has_adders", lambda self, key: False)
