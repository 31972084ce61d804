"""Listings of recipes with permissions for only some names."""

import pytest

from kvorum_proto.command_pb2 import Query, Range, Result, Submission
from kvorum_server.config.options import Config
from tests.unit.server.kv.kv_harness import Harness


@pytest.mark.parametrize("reverse", [False, True])
def test_listing_skips_the_jobs_of_unreadable_queues(reverse):
    harness = Harness(Config(scan_slice_rows=500))
    sizes = {b"a": 1000, b"b/1": 2, b"b/2": 70, b"c": 1000, b"c2": 1, b"d/1": 1, b"e": 1000}
    keys = {
        name: [b"\0queue\0{%s}\0%05d" % (name, job) for job in range(size)]
        for name, size in sizes.items()
    }
    harness.apply(*(Submission(put={"key": key}) for jobs in keys.values() for key in jobs))
    harness.overlay.flush()
    listing = Range(key=b"\0queue\0", range_end=b"\0queue\1", reverse=reverse)
    listing.readable_bounds[:] = [b"b/", b"b0", b"d/", b"d0"]
    result = scan = harness.machine.read(Query(range=listing))
    assert isinstance(result, Result) != reverse, "only a forward scan skips rows"
    while not isinstance(result, Result):
        result = scan.advance()
    listed = sorted(item.key for item in result.range.items)
    assert listed == keys[b"b/1"] + keys[b"b/2"] + keys[b"d/1"]
