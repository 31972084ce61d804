"""``compare_states`` requests the comparison again if its request had no effect."""

import signal

from kvorum._cluster.status import compare_states, request
from kvorum_proto.wire.stream import dial
from tests.integration.support.leaders import PATIENT, lead_once
from tests.kit.cluster import UNREACHABLE, WAIT_TIMEOUT_SECONDS, eventually, running_cluster


async def test_comparison_finishes_after_a_lost_request(cluster):
    lost = set()

    async def lose_first_request(address, method, *more, **options):
        if method == "Cluster/CompareStates" and address not in lost:
            lost.add(address)
            address = UNREACHABLE
        return await dial(address, method, *more, **options)

    addresses, seconds = cluster.endpoints.split(","), WAIT_TIMEOUT_SECONDS
    found = await compare_states(lose_first_request, addresses, seconds, seconds)
    assert lost
    assert [(one.group, one.differs) for one in found] == [(0, False), (1, False)]


async def test_comparison_finishes_if_an_earlier_one_is_not_yet_committed(tmp_path):
    """The leader drops the request when it applies the earlier entry, whose result is too old."""
    async with running_cluster(tmp_path, options=PATIENT) as cluster, cluster.client() as kv:
        leader = await cluster.leader()
        await lead_once(cluster, leader)
        followers = [node for node in cluster.nodes if node is not leader]
        methods, reachable = [], {leader.address}

        async def resume_after_request(address, method, *more, **options):
            if "Cluster/CompareStates" in methods:
                for node in followers:
                    node.signal(signal.SIGCONT)
                    reachable.add(node.address)
            methods.append(method)
            address = address if address in reachable else UNREACHABLE
            return await dial(address, method, *more, **options)

        async def is_proposed():
            groups = (await kv.status(leader.address)).groups
            return all(group.log_last > group.commit for group in groups)

        for node in followers:
            node.signal(signal.SIGSTOP)
        seconds = WAIT_TIMEOUT_SECONDS
        await request(dial, leader.address, "Cluster/CompareStates", b"", seconds)
        await eventually(is_proposed, "the earlier comparison is in the logs")
        found = await compare_states(
            resume_after_request, cluster.endpoints.split(","), seconds, seconds
        )
    assert [(one.group, one.differs) for one in found] == [(0, False), (1, False)]
