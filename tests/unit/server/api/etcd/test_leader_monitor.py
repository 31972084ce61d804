"""The detection of a node that is cut off."""

from kvorum_server.api.etcd.leader_monitor import LeaderMonitor
from tests.unit.server.multigroup.manager_setup import GROUP, alone


def test_node_is_cut_off_only_after_an_uninterrupted_time_without_a_leader():
    machine = alone()
    monitor, consensus = LeaderMonitor(machine.manager, GROUP), machine.replica.consensus
    without_replica = LeaderMonitor(machine.manager, GROUP + 1)
    for now in (100.0, 200.0):
        consensus.become_follower(consensus.term, None, "test")
        monitor.update(now)
        assert (monitor.has_leader, monitor.is_cut_off) == (False, False)
        assert without_replica.has_leader
        monitor.update(now + 50)
        assert monitor.is_cut_off
        machine.tick(2 * machine.config.election_ticks_max)
        assert (monitor.has_leader, monitor.is_cut_off) == (True, False)
        monitor.update(now + 51)
