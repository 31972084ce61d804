"""A long-lived client in a pod that reads one request per line and prints one response.

``put`` responds after a successful write. ``lead NAME`` responds once that node leads and a write
has succeeded. ``nodes`` lists the members that each node is connected to.
"""

import asyncio
import sys

from kvorum import AsyncClient, KvorumError, NodeStatus

RESPONSE_SECONDS = 1.0
POLL_SECONDS = 0.05


async def connected(kv: AsyncClient, address: str) -> str:
    """Return the members that a node is connected to, joined by "+".

    Return "-" if there are none, as before bootstrap, and "?" if the node does not respond.
    """
    try:
        status = await kv.status(address, timeout=RESPONSE_SECONDS)
    except KvorumError:
        return "?"
    return "+".join(sorted(one.name for one in status.members if one.connected)) or "-"


async def hand_over(kv: AsyncClient, name: str) -> None:
    """Transfer leadership of the first partition to `name` and wait until it leads."""
    while True:
        status = await kv.cluster_status()
        if any(one.name == name and leads(one) for one in status.nodes):
            return
        await kv.transfer_leadership(1, name)
        await asyncio.sleep(POLL_SECONDS)


def leads(node: NodeStatus) -> bool:
    """Return whether `node` reports that it leads the first partition."""
    return any(one.group == 1 and one.role == "leader" for one in node.groups)


async def serve(endpoints: str) -> None:
    """Handle requests until standard input is closed."""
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
