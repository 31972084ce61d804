"""Immutable, hashable states of the reference model (``tests/kit/kv_model.py``).

The linearizability search backtracks and memoizes, so it needs states that are values. This module
only converts: the reference model computes every outcome.

A state has no history. ``replay.py`` keeps the state of each revision for historical reads, and
passing such a read to ``apply`` is a bug in the caller. A state has no clock either, so an
``Expire`` ends every lease that it names.
"""

from dataclasses import dataclass

from kvorum_proto.command_pb2 import LeaseExpire, Result, Submission
from tests.kit import kv_model_state
from tests.kit.kv_model import Model
from tests.simulator.checks.leases import CHOSEN_MAX, PRIVATE, Expire, Lease, LeaseName, Revoke
from tests.simulator.checks.operations import (
    DeleteRange,
    Get,
    Item,
    Operation,
    Outcome,
    Scan,
    Transaction,
)
from tests.simulator.checks.translation import item_of, outcome_of, query_of, submission_of

UNLIMITED = 1 << 31


@dataclass(frozen=True, slots=True)
class ModelState:
    """The contents of a group after some prefix of its commands.

    >>> from tests.simulator.checks.operations import Increment, Put
    >>> state, outcome = ModelState.numbered().apply(Put(b"k", b"1"))
    >>> outcome
    Written(revision=2, key=b'')
    >>> state.apply(Increment(b"k", 4))[1]
    Incremented(revision=3, value=5)
    """

    revision: int
    items: tuple[Item, ...]
    compacted_revision: int = 0
    leases: tuple[Lease, ...] = ()

    @classmethod
    def numbered(cls) -> ModelState:
        """Return an empty state that counts revisions from 1, like the product."""
        return cls(1, ())

    @classmethod
    def unnumbered(cls) -> ModelState:
        """Return an empty state that does not count revisions: every revision is 0.

        Use it to check a subset of the keys. Their revision numbers cannot be predicted, because
        writes to the other keys also advance the revision.
        """
        return cls(0, ())

    def value(self, key: bytes) -> bytes | None:
        """Return the value of `key`, or None if it is absent."""
        return next((item.value for item in self.items if item.key == key), None)

    def keys_under(self, name: LeaseName) -> tuple[Item, ...]:
        """Return the items attached to a lease."""
        if isinstance(name, bytes):
            return tuple(one for one in self.items if (one.key, one.lease) == (name, PRIVATE))
        return tuple(one for one in self.items if one.lease == name)

    def apply(self, operation: Operation) -> tuple[ModelState, Outcome]:
        """Return the state after `operation` (`self` if nothing changed) and the outcome."""
        model = self._to_model(_key_limit(operation) or UNLIMITED)
        _, outcome = outcome_of(operation, _execute(model, operation))
        after = self._from_model(model)
        return self if after == self else after, outcome

    def _to_model(self, key_limit: int) -> Model:
        leases = {
            lease.identity: kv_model_state.Lease(lease.ttl_ms, 0, ending=lease.is_ending)
            for lease in self.leases
        }
        versions: kv_model_state.State = {}
        for number, item in enumerate(self.items):
            lease = item.lease
            if lease == PRIVATE:
                # All private leases share one placeholder here, but the model needs distinct IDs.
                lease += number
                leases[lease] = kv_model_state.Lease(0, 0, private=True)
            versions[item.key] = kv_model_state.Version(
                item.value, item.create_revision, item.mod_revision, item.version, lease
            )
        return Model(
            range_keys_max=key_limit,
            page_keys_max=UNLIMITED,
            leases_max=UNLIMITED,
            lease_keys_max=UNLIMITED,
            revision=self.revision,
            compacted=self.compacted_revision,
            states={self.revision: versions},
            leases=leases,
            next_lease=CHOSEN_MAX + 1,
        )

    def _from_model(self, model: Model) -> ModelState:
        items = self.items
        if model.changes:
            by_key = {item.key: item for item in items}
            by_key.update((changed.key, item_of(changed)) for changed, _ in model.changes)
            items = tuple(by_key[key] for key in sorted(model.states[model.revision]))
        leases = tuple(
            Lease(identity, lease.ttl_ms, lease.ending)
            for identity, lease in sorted(model.leases.items())
            if not lease.private
        )
        return ModelState(model.revision, items, model.compacted, leases)


def _execute(model: Model, operation: Operation) -> Result:
    if isinstance(operation, Get | Scan):
        assert not operation.revision, "a ModelState cannot serve historical reads"
        query = query_of(operation)
        return model.get(query.get) if isinstance(operation, Get) else model.range(query.range)
    if isinstance(operation, Expire):
        private = {
            key: version.lease
            for key, version in model.states[model.revision].items()
            if version.lease > CHOSEN_MAX
        }
        ids = [
            private.get(name, 0) if isinstance(name, bytes) else name for name in operation.leases
        ]
        return model.apply(Submission(lease_expire=LeaseExpire(leases=ids)))
    return model.apply(submission_of(operation))


def _key_limit(operation: Operation) -> int:
    """Return the number of keys that `operation` may delete, or 0 if it has no limit."""
    if isinstance(operation, Transaction):
        return max(map(_key_limit, (*operation.success, *operation.failure)), default=0)
    return operation.limit if isinstance(operation, DeleteRange | Revoke | Expire) else 0
