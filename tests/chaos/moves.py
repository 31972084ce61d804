"""Membership changes during a chaos run.

There is one more host than there are members: the *spare*. Either a member loses its disk and an
empty node with the same name and address replaces it, or the spare replaces a member, whose host
becomes the next spare. After enough changes, no original member remains. Each change is requested
through the SDK and retried until the cluster accepts it. It is complete when every group has its
intended members.
"""

import asyncio

from kvorum import InvalidRequest, KvorumError
from tests.chaos.cluster import Nodes

SETTLE_SECONDS_MAX = 90.0
LEAVE_SECONDS_MAX = 15.0
POLL_SECONDS = 0.1


async def replace(nodes: Nodes, name: str) -> None:
    """Delete a member's data and rejoin it as an empty node."""
    nodes.kill(name)
    nodes.lose_disk(name)
    await _change(nodes, name, name)


async def swap(nodes: Nodes, name: str) -> None:
    """Replace a member with the spare, and make its host the new spare."""
    spare = nodes.spare
    nodes.expect_end(name)
    if not await _change(nodes, name, spare):
        return
    nodes.spare = name
    try:
        async with asyncio.timeout(LEAVE_SECONDS_MAX):
            while nodes.by_name[name].running:
                await asyncio.sleep(POLL_SECONDS)
    except TimeoutError:
        nodes.violations.append(
            f"{name} is still running {LEAVE_SECONDS_MAX:g} s after its removal"
        )
    nodes.retire(name)


async def _change(nodes: Nodes, name: str, new_name: str) -> bool:
    """Request the replacement, start the new node, and return whether the change completed."""
    try:
        async with asyncio.timeout(SETTLE_SECONDS_MAX), nodes.cluster.client() as kv:
            address = nodes.location(new_name).address
            while True:
                try:
                    await kv.replace_member(name, new_name=new_name, address=address)
                    break
                except InvalidRequest as rejection:
                    nodes.violations.append(f"the replacement of {name} was rejected: {rejection}")
                    return False
                except KvorumError:
                    await asyncio.sleep(POLL_SECONDS)
            nodes.start_joining(new_name)
            while not await _settled(nodes, new_name):
                await asyncio.sleep(POLL_SECONDS)
    except TimeoutError:
        nodes.violations.append(
            f"{name} was not replaced by {new_name} within {SETTLE_SECONDS_MAX:g} s"
        )
        return False
    return True


async def _settled(nodes: Nodes, name: str) -> bool:
    """Return whether every group has its intended members and no node is expected to join."""
    async with nodes.cluster.client(timeout=2.0) as kv:
        try:
            membership = await kv.membership()
        except KvorumError:
            return False
    names = [member.name for member in membership.members]
    return membership.settled and not membership.expected and names.count(name) == 1
