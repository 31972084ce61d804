"""The offline replay of a log must apply the same entries as a running node."""

import pytest

from kvorum_proto.peer_pb2 import Bootstrap
from kvorum_server.offline.replay import replayed_partition
from kvorum_server.offline.stopped_node import stopped_node
from kvorum_server.storage.overlay import Overlay
from kvorum_server.storage.record import EntrySkipped, entry_checksum
from tests.kit.memory_engine import MemoryEngine
from tests.unit.server.multigroup.manager_setup import GROUP, put
from tests.unit.server.offline.offline_setup import entry, survivor

LOG = [entry(number, put(b"key %d" % number)) for number in (1, 2)]


@pytest.mark.parametrize(("marked", "revision"), [(LOG[1], 2), (entry(2, put(b"other")), 3)])
def test_replay_skips_only_the_entry_with_the_marked_checksum(tmp_path, marked, revision):
    survivor(tmp_path, LOG, more=[EntrySkipped(GROUP, 2, 2, entry_checksum(marked))])
    with stopped_node(tmp_path) as (_, check):
        bootstrap = Bootstrap.FromString(check.reading.state.bootstrap)
        machine = replayed_partition(Overlay(MemoryEngine()), bootstrap, check.replicas[GROUP])
    assert machine.status().revision == revision
