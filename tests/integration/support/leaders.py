"""Control which node leads, and prevent unwanted elections."""

from tests.kit.cluster import (
    Cluster,
    NodeProcess,
    eventually,
)

PATIENT = [
    *("--election-ticks-min", "60", "--election-ticks-max", "120"),
    *("--preferred-leader-wait-ms", "10min"),
]
"""Options that prevent unrelated term changes.

On a shared test machine, a node may get no CPU time for half a second. Moving the catalog to its
preferred leader would also start a new term.
"""


async def lead_once(cluster: Cluster, node: NodeProcess, group: int = 0) -> None:
    """Make `node` the leader of `group`. The default group stores the cluster's metadata.

    The cluster does not rebalance that group's leadership, so it does not undo the transfer. For
    another group, start the nodes with `PATIENT`.
    """
    async with cluster.client() as kv:

        async def is_leader() -> bool:
            status = await cluster.status(node)
            if status is None or status.groups[group].role != "leader":
                await kv.transfer_leadership(group, node.name)
                return False
            return True

        await eventually(is_leader, f"{node.name} leads")
        await kv.membership()
