"""Bugs that the archive model must detect. Each function patches one into the client."""

from collections.abc import Callable
from typing import NamedTuple

from kvorum._archive import changes, leases
from kvorum._archive.changes import SelectedChanges
from kvorum._archive.lookup import Index
from kvorum._archive.merge import Merge
from kvorum_cli.archiver import retention
from kvorum_cli.archiver.change_feed import ChangeFeed
from kvorum_cli.archiver.tail import Tail
from kvorum_proto.archive_pb2 import SegmentHeader
from tests.archive_model.scenario import Scenario
from tests.archive_model.transfers import Transfers


def split_transactions(patch):
    """A restore keeps or drops each revision alone, even if it belongs to a transaction."""
    original = SelectedChanges._note_if_late

    def note_if_late(self, group, change, transaction):
        original(self, group, change, b"")

    patch.setattr(SelectedChanges, "_note_if_late", note_if_late)


def drop_rest_of_transaction(patch):
    """A restore drops the late writes of a transaction whose other writes it keeps."""
    _disable_rule(patch, "SELECT txn FROM changes WHERE ")


def drop_acknowledged_transaction(patch):
    """A restore drops a transaction that was acknowledged, but not yet applied."""
    _disable_rule(patch, "GROUP BY unit HAVING ")


def drop_dependency(patch):
    """A restore drops a late transaction whose write a restored one has read."""
    _disable_rule(patch, "AS earlier\n        ON ")


def _disable_rule(patch, before_condition):
    assert changes.DROP_LATE.count(before_condition) == 1, "the mutant does not fit the query"
    query = changes.DROP_LATE.replace(before_condition, before_condition + "0 AND ")
    patch.setattr(changes, "DROP_LATE", query)


def omit_last_round(patch):
    """A segment ends at its cut, without the other writes of the transactions in the cut."""
    original = ChangeFeed.cut

    async def cut(self):
        result = await original(self)
        for bounds in result.groups:
            bounds.through = bounds.cut
        await self.add_digests(result.groups)
        return result

    patch.setattr(ChangeFeed, "cut", cut)


def ignore_prepared_transactions(patch):
    """A cut does not wait for the transactions that are prepared."""
    original = ChangeFeed._positions

    def positions(self, *, await_prepared):
        return original(self, await_prepared=False)

    patch.setattr(ChangeFeed, "_positions", positions)


def take_previous_end_for_floor(patch):
    """All changes of a segment count as earlier than the times of the next one."""
    original = Tail._set_revisions

    def set_revisions(self, header, new):
        original(self, header, new)
        for bounds in header.groups:
            bounds.floor = bounds.after

    patch.setattr(Tail, "_set_revisions", set_revisions)


def delete_needed_base(patch):
    """When a base expires, the next one is deleted too, although retained times need it."""
    original = retention.oldest_needed

    def oldest_needed(archive, keep_us, numbers):
        oldest, newest = original(archive, keep_us, numbers), Index(archive, numbers).newest
        return newest.base.first_segment if oldest > newest.oldest_segment else oldest

    patch.setattr(retention, "oldest_needed", oldest_needed)


def lose_raised_limits(patch):
    """A restore has the limits of its base."""
    original = Merge._header

    def header(self, base, catalogs):
        settings = dict(base.settings)
        result = original(self, base, catalogs)
        result.settings.update(settings)
        return result

    patch.setattr(Merge, "_header", header)


def lose_lease_owners(patch):
    """A restored lease has no owner."""
    original = leases.encode_lease

    def encode_lease(lease, ttl_ms, is_ending, is_private, owner, remaining_ms):
        return original(lease, ttl_ms, is_ending, is_private, 0, remaining_ms)

    patch.setattr(leases, "encode_lease", encode_lease)


def skip_idle_revocation(patch):
    """A change of the catalog alone does not cause a save."""
    original = Tail.needs

    def needs(self, header):
        without_catalog = SegmentHeader()
        without_catalog.CopyFrom(header)
        without_catalog.ClearField("catalog")
        return original(self, without_catalog)

    patch.setattr(Tail, "needs", needs)


class Mutant(NamedTuple):
    """A bug, and a seed whose `scenario` fails with `violation` because of it.

    A change to the protocol or the workload can change all runs. `python -m tests.archive_model
    --mutant NAME --minutes 1` then lists other seeds.
    """

    plant: Callable
    seed: int
    violation: str
    scenario: type = Transfers

    @property
    def name(self):
        return self.plant.__name__


MUTANTS = (
    Mutant(split_transactions, 0, "splits a transaction"),
    Mutant(drop_rest_of_transaction, 0, "splits a transaction"),
    Mutant(drop_acknowledged_transaction, 6, "lacks an acknowledged transaction"),
    Mutant(drop_dependency, 1, "splits a transaction"),
    Mutant(omit_last_round, 1, "splits a transaction"),
    Mutant(ignore_prepared_transactions, 4, "splits a transaction"),
    Mutant(take_previous_end_for_floor, 0, "has a later transaction"),
    Mutant(delete_needed_base, 7, "is rejected needlessly", Scenario),
    Mutant(lose_raised_limits, 5, "has wrong settings", Scenario),
    Mutant(lose_lease_owners, 1, "has a wrong lease", Scenario),
    Mutant(skip_idle_revocation, 1, "revocation in an idle cluster is not saved", Scenario),
)
