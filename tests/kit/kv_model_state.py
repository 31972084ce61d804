"""Building blocks of the key-value model: versions, leases and reads."""

from dataclasses import dataclass
from typing import NamedTuple

from kvorum_proto.command_pb2 import Compare, Item, Operation, Range, Result, Submission


class Version(NamedTuple):
    """A key's value and metadata."""

    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int


State = dict[bytes, Version]


@dataclass(frozen=True)
class Lease:
    """The TTL, deadline and flags of a lease."""

    ttl_ms: int
    deadline: int
    ending: bool = False
    private: bool = False


@dataclass
class Budget:
    """The remaining limits of one command.

    `keys` is how many more keys it may delete or compare. `items` is how many more key-value pairs
    it may return.
    """

    keys: int
    items: int
    spent: bool = False

    def take(self) -> bool:
        """Subtract one from `items` and return True, or return False if none are left.

        The first call always returns True.
        """
        if self.spent and self.items == 0:
            return False
        self.spent = True
        self.items -= 1
        return True


def page(query: Range, state: State, result: Result, budget: Budget | None) -> None:
    """Fill `result` with the first page of a range."""
    answer = result.range
    for key in sorted(state, reverse=query.reverse):
        if not contains(query.key, query.range_end, key):
            continue
        at_limit = not query.count_only and query.limit and answer.count == query.limit
        if at_limit or (budget is not None and not budget.take()):
            answer.next_key = key
            return
        if not query.count_only:
            found = item(key, state[key])
            if query.keys_only:
                found.value = b""
            answer.items.append(found)
        answer.count += 1


def item(key: bytes, version: Version) -> Item:
    """Return the Item that a client sees for a key."""
    return Item(
        key=key,
        value=version.value,
        create_revision=version.create_revision,
        mod_revision=version.mod_revision,
        version=version.version,
        lease=version.lease,
    )


def keys_of(lease: int, state: State) -> list[bytes]:
    """Return the keys attached to `lease`."""
    return sorted(key for key, version in state.items() if version.lease == lease)


def contains(key: bytes, range_end: bytes, candidate: bytes) -> bool:
    """Return whether the range contains `candidate`."""
    if not range_end:
        return candidate == key
    return key <= candidate and (range_end == b"\x00" or candidate < range_end)


def single_keys(step: Submission | Operation) -> set[bytes]:
    """Return the keys whose current version a command names one by one, in either branch."""
    spans = [(compare.key, compare.range_end) for compare in step.txn.compares]
    spans += [(step.delete.key, b""), (step.increment.key, b"")]
    spans.append((step.delete_range.key, step.delete_range.range_end))
    if not step.put.sequential:
        spans.append((step.put.key, b""))
    if isinstance(step, Operation) and not step.range.revision:
        spans.append((step.range.key, step.range.range_end))
    keys = {key for key, end in spans if key and end in (b"", key + b"\x00")}
    return keys.union(*map(single_keys, (*step.txn.success, *step.txn.failure)))


def compare_one(compare: Compare, version: Version | None) -> bool:
    """Return whether a compare holds for one key."""
    target = compare.WhichOneof("target")
    assert target is not None
    wanted = getattr(compare, target)
    if target == "value":
        if version is None:
            return False
        present: bytes | int = version.value
    elif version is None:
        present = 0
    else:
        present = getattr(version, target)
    return bool(
        {
            Compare.EQUAL: present == wanted,
            Compare.NOT_EQUAL: present != wanted,
            Compare.LESS: present < wanted,
            Compare.GREATER: present > wanted,
        }[compare.relation]
    )
