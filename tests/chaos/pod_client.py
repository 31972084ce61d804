"""A client that stays connected, in a pod, and does what it is told: a line for each request, a
line for each answer.

``put`` is answered when a write went through; ``lead NAME`` when that node leads and a write went
through; ``nodes`` with the members that each node is connected with.
"""

import asyncio
import sys

from kvorum import AsyncClient, KvorumError, NodeStatus

ANSWER_SECONDS = 1.0
POLL_SECONDS = 0.05


async def connected(kv: AsyncClient, address: str) -> str:
    """The members that a node is connected with, as one word; before its cluster has begun it
    knows none.
    """
    try:
        status = await kv.status(address, timeout=ANSWER_SECONDS)
    except KvorumError:
        return "?"
    return "+".join(sorted(one.name for one in status.members if one.connected)) or "-"


async def hand_over(kv: AsyncClient, name: str) -> None:
    """Returns when this node leads the first partition."""
    while True:
        status = await kv.cluster_status()
        if any(one.name == name and leads(one) for one in status.nodes):
            return
        await kv.transfer_leadership(1, name)
        await asyncio.sleep(POLL_SECONDS)


def leads(node: NodeStatus) -> bool:
    """Whether a node leads the first partition, as it says itself."""
    return any(one.group == 1 and one.role == "leader" for one in node.groups)


async def serve(endpoints: str) -> None:
    """Until the last line."""
    nodes = endpoints.split(",")
    async with AsyncClient(endpoints, timeout=25) as kv:
        while line := (await asyncio.to_thread(sys.stdin.readline)).split():
            if line == ["nodes"]:
                answer = " ".join(await asyncio.gather(*(connected(kv, one) for one in nodes)))
            else:
                if line[0] == "lead":
                    await hand_over(kv, line[1])
                answer = str((await kv.put("key", "value")).revision)
            print(answer, flush=True)


if __name__ == "__main__":
    asyncio.run(serve(sys.argv[1]))
