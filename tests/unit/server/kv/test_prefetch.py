"""A prefetch reads about as many rows as its command."""

import pytest

from kvorum_proto.command_pb2 import Compare, Submission
from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_server.config.options import Config
from kvorum_server.kv.prefetch import SAMPLE_STRIDE
from kvorum_server.storage.time_slice import TimeSlice, stopped_clock
from tests.unit.server.kv.kv_harness import CountingEngine, Harness

CONFIG = Config(range_keys_max=30, scan_page_keys_max=30, row_cache_bytes=0)
LEASES = range(1, 21)
KEYS = [b"k%03d" % number for number in range(400)]
ALL = {"key": b"k", "range_end": b"l"}
PARTS = [{"key": key, "range_end": b"l"} for key in KEYS[::20]]
DELETE = {"delete_range": ALL | {"atomic": True}}
TRUE = {"key": KEYS[0], "relation": Compare.EQUAL, "version": 1}
FALSE = TRUE | {"version": 2}

COMMANDS = {
    "expiry": {"lease_expire": {"leases": LEASES}},
    "revoke": {"lease_revoke": {"lease": 1}},
    "sweep": DELETE,
    "step": {"delete_range": ALL},
    "repeated sweep": {"txn": {"success": [DELETE] * 20}},
    "unused failure": {"txn": {"compares": [TRUE], "failure": [DELETE]}},
    "unused success": {"txn": {"compares": [FALSE], "success": [DELETE]}},
    "unused nested": {"txn": {"success": [{"txn": {"compares": [TRUE], "failure": [DELETE]}}]}},
    "unused gets": {"txn": {"failure": [{"range": {"key": key}} for key in KEYS[:100]]}},
    "unused compare": {"txn": {"compares": [FALSE, TRUE | ALL]}},
    "failed compare": {"txn": {"compares": [FALSE | ALL]}},
    "failed values": {"txn": {"compares": [ALL | {"relation": Compare.EQUAL, "value": b"x"}]}},
    "whole compare": {"txn": {"compares": [TRUE | ALL]}},
    "pages": {"txn": {"success": [{"range": part} for part in PARTS]}},
    "limit": {"txn": {"success": [{"range": ALL | {"limit": 20}}]}},
}


@pytest.fixture(
    params=[(FEATURE_LEVEL, 10), (FEATURE_LEVEL, 1100), (5, 1100)],
    ids=["small", "large", "level 5"],
)
def harness(request):
    harness = Harness(CONFIG, CountingEngine())
    harness.level, size = request.param
    harness.apply(*(Submission(lease_grant={"lease": one, "ttl_ms": 1000}) for one in LEASES))
    puts = [{"key": key, "value": bytes(size), "lease": 1 + n % 20} for n, key in enumerate(KEYS)]
    harness.apply(*(Submission(put=put) for put in puts))
    harness.level, harness.engine.reads = FEATURE_LEVEL, 0
    return harness


@pytest.mark.parametrize("name", COMMANDS)
def test_prefetch_reads_at_most_twice_the_rows_of_its_command(harness, name):
    command, engine, reads = Submission(**COMMANDS[name]), harness.engine, []
    prefetch = harness.machine.prefetch([command])
    while not prefetch.advance(TimeSlice(stopped_clock), reads):
        reads[-1].rows = [engine.get(key) for key in reads[-1].keys]
    prefetched, engine.reads = engine.reads, 0
    harness.machine.apply(harness.entry(command, stamp=5000))
    assert prefetched <= 2 * engine.reads


def test_puts_on_a_fast_disk_need_no_prefetch():
    harness = Harness(CONFIG, CountingEngine())
    assert harness.machine.prefetch([Submission(put={"key": key}) for key in KEYS]) is None
    assert harness.engine.reads <= 2 * len(KEYS) / SAMPLE_STRIDE


def acquisition(lease):
    """Return the txn with which a client joins the queue of a lock."""
    newest = {"key": b"lock/", "range_end": b"lock0", "limit": 1, "reverse": True}
    put = {"key": b"lock/", "lease": lease, "sequential": True}
    grant = {"lease": lease, "ttl_ms": 1000}
    return Submission(txn={"success": [{"range": newest}, {"lease_grant": grant}, {"put": put}]})


def test_free_lock_needs_no_prefetch_and_no_scan(harness):
    harness.put(b"first", b"")  # the first entry of a level reads the timeline
    harness.engine.scans = 0
    for command in (acquisition(100), Submission(lease_revoke={"lease": 100})):
        assert harness.machine.prefetch([command]) is None
        harness.machine.apply(harness.entry(command))
        harness.overlay.flush()
    assert harness.engine.scans == 0


def test_only_a_few_short_scans_run_without_a_prefetch(harness):
    harness.apply(acquisition(100))
    assert harness.machine.prefetch([acquisition(101)]) is None
    assert harness.machine.prefetch([acquisition(101 + n) for n in range(4)]) is not None


def test_lock_that_this_turn_has_released_needs_no_prefetch_and_no_scan(harness):
    harness.apply(acquisition(100))
    harness.overlay.flush()
    harness.engine.scans = 0
    harness.machine.apply(harness.entry(Submission(lease_revoke={"lease": 100})))
    assert harness.machine.prefetch([acquisition(101)]) is None
    harness.machine.apply(harness.entry(acquisition(101)))
    assert harness.engine.scans == 0
