"""Hypothesis strategies for random commands, and the small limits that they run under."""

from hypothesis import strategies as st

from kvorum_proto.command_pb2 import (
    Compact,
    Compare,
    Delete,
    DeleteRange,
    Increment,
    LeaseExpire,
    LeaseGrant,
    LeaseKeepAlive,
    LeaseRevoke,
    Operation,
    Put,
    Range,
    Submission,
    Txn,
)
from kvorum_server.config.options import Config

CONFIG = Config(
    range_keys_max=3,
    scan_page_keys_max=3,
    scan_slice_rows=2,
    compaction_slice_rows=1,
    transaction_depth_max=3,
    leases_max=4,
    lease_keys_max=4,
    lease_ttl_ms_min=1,
)
KEYS = st.sampled_from([b"a", b"a\x00", b"a\x00b", b"ab", b"b", b"\xff", b"n1", b"n2"])
ENDS = st.sampled_from([b"", b"\x00", b"a\x00\x00", b"b", b"n2"])
VALUES = st.one_of(
    st.sampled_from([b"", b"x", b"y\x00", b"7", b"-3", b"007", b"9223372036854775807"]),
    st.sampled_from([b"s" * 1023, b"l" * 1024, b"m" * 2000]),
)
"""Small values, and values around the size from which they are stored apart from their keys."""
REVISIONS = st.integers(0, 12)
LEASES = st.sampled_from([1, 2, 3, 1024, 2048, 3072])
"""Lease IDs to use in commands. The small ones are IDs that a client chooses. The others are IDs
that the server generates, by multiplying a log index by 1024.
"""
TTLS = st.sampled_from([5, 30, 10_000])

puts = st.builds(Put, key=KEYS, value=VALUES, previous=st.booleans())
lease_preserving_puts = st.builds(
    Put, key=KEYS, ignore_value=st.booleans(), ignore_lease=st.just(True)
)
leased_puts = st.builds(Put, key=KEYS, lease=LEASES)
ttl_puts = st.builds(Put, key=KEYS, ttl_ms=TTLS, previous=st.booleans())
sequential_puts = st.builds(
    Put, key=KEYS, sequential=st.just(True), lease=st.one_of(st.just(0), LEASES)
)
any_puts = st.one_of(puts, lease_preserving_puts, leased_puts, ttl_puts, sequential_puts)
unknown_lease_puts = st.builds(Put, key=KEYS, lease=st.just(99))
grants = st.builds(LeaseGrant, lease=st.one_of(st.just(0), LEASES), ttl_ms=TTLS)
revocations = st.builds(LeaseRevoke, lease=LEASES)
keep_alives = st.builds(LeaseKeepAlive, leases=st.lists(LEASES, max_size=3))
deletes = st.builds(Delete, key=KEYS, previous=st.booleans())
delete_ranges = st.builds(
    DeleteRange, key=KEYS, range_end=ENDS, previous=st.booleans(), atomic=st.booleans()
)
increments = st.builds(
    Increment,
    key=KEYS,
    by=st.sampled_from([1, -1, 5, 2**63 - 1, -(2**63)]),
    minimum=st.sampled_from([None, 0]),
    maximum=st.sampled_from([None, 10]),
)
ranges = st.builds(
    Range,
    key=KEYS,
    range_end=ENDS,
    limit=st.sampled_from([0, 1, 2]),
    reverse=st.booleans(),
    keys_only=st.booleans(),
    count_only=st.booleans(),
    revision=st.one_of(st.just(0), REVISIONS),
)
compares = st.one_of(
    st.builds(Compare, key=KEYS, range_end=ENDS, relation=st.integers(0, 3), value=VALUES),
    st.builds(Compare, key=KEYS, range_end=ENDS, relation=st.integers(0, 3), version=REVISIONS),
    st.builds(Compare, key=KEYS, relation=st.integers(0, 3), mod_revision=REVISIONS),
    st.builds(Compare, key=KEYS, relation=st.integers(0, 3), create_revision=REVISIONS),
    st.builds(Compare, key=KEYS, relation=st.integers(0, 3), lease=LEASES),
)
plain_operations = st.one_of(
    st.builds(Operation, put=any_puts),
    st.builds(Operation, lease_grant=grants),
    st.builds(Operation, lease_revoke=revocations),
    st.builds(Operation, lease_keep_alive=keep_alives),
    st.builds(Operation, delete=deletes),
    st.builds(Operation, delete_range=delete_ranges),
    st.builds(Operation, increment=increments),
    st.builds(Operation, range=ranges),
)


def txns_of(operations: st.SearchStrategy[Operation]) -> st.SearchStrategy[Txn]:
    """Return a strategy for transactions; those that write a key twice are filtered later."""
    return st.builds(
        Txn,
        compares=st.lists(compares, max_size=2),
        success=st.lists(operations, max_size=4),
        failure=st.lists(operations, max_size=3),
    )


txns = txns_of(st.one_of(plain_operations, st.builds(Operation, txn=txns_of(plain_operations))))
failing_txns = st.builds(
    lambda done, failing: Txn(success=[*done, failing]),
    done=st.lists(plain_operations, min_size=1, max_size=3),
    failing=st.builds(Operation, put=unknown_lease_puts),
)
past_reads = st.builds(
    Txn,
    success=st.lists(
        st.one_of(
            st.builds(Operation, range=st.builds(Range, key=KEYS, revision=st.integers(1, 12))),
            st.builds(Operation, put=puts),
        ),
        min_size=1,
        max_size=3,
    ),
)
commands = st.one_of(
    st.builds(Submission, put=any_puts),
    st.builds(Submission, lease_grant=grants),
    st.builds(Submission, lease_revoke=revocations),
    st.builds(Submission, lease_keep_alive=keep_alives),
    st.builds(
        Submission,
        lease_expire=st.builds(LeaseExpire, leases=st.lists(LEASES, max_size=4, unique=True)),
    ),
    st.builds(Submission, delete=deletes),
    st.builds(Submission, delete_range=delete_ranges),
    st.builds(Submission, increment=increments),
    st.builds(Submission, txn=txns),
    st.builds(Submission, txn=failing_txns),
    st.builds(Submission, txn=past_reads),
    st.builds(Submission, compact=st.builds(Compact, revision=st.integers(0, 15))),
)
