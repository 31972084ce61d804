"""Waiting for the local replica after a leader's response."""

import asyncio

from kvorum_server.api.backend.local_commits import LocalCommits
from kvorum_server.types import AppendRequest
from tests.unit.server.multigroup.follower_read_setup import cluster_with_key, drop
from tests.unit.server.multigroup.manager_setup import GROUP, put


async def test_reported_write_is_applied_without_the_leader():
    leader, follower, _ = cluster_with_key().machines
    consensus = leader.manager.replicas[GROUP].consensus
    commits = LocalCommits(follower.manager.replicas, follower.turn)
    await commits.report(GROUP, consensus.term, consensus.commit)
    await commits.apply(GROUP)
    assert follower.value(b"k") == b"v"


async def test_follower_without_the_entry_delays_only_one_response():
    cluster = cluster_with_key()
    leader, follower, _ = cluster.machines
    drop(cluster, AppendRequest)
    leader.propose(put(b"missed"))
    cluster.settle()
    index, term = leader.manager.replicas[GROUP].consensus.last
    commits, waited = LocalCommits(follower.manager.replicas, follower.turn), []
    for _ in range(2):
        report = asyncio.ensure_future(commits.report(GROUP, term, index))
        await asyncio.sleep(0)
        waited.append(not report.done())
        await report
    assert waited == [True, False]
