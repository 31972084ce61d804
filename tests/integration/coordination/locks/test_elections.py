"""Tests of the client library's elections and parties, on real nodes.

A party is a named set of live clients that any client can list.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from kvorum import AsyncClient, Client, ClientClosed, LockLost, Participant
from kvorum._recipes.locks.election import Election
from kvorum._recipes.party import Party
from tests.kit.cluster import (
    LONG_TTL,
    Cluster,
    Program,
    eventually,
    running_cluster,
)

TTL = 1.5

LEADER = """
with kv.election("scheduler", ttl=1.5).campaign("mortal") as leadership:
    print(leadership.token, flush=True)
    threading.Event().wait()
"""

GUEST = """
with kv.party("workers", ttl=1.5).join("mortal") as presence:
    print(presence.token, flush=True)
    threading.Event().wait()
"""


# --- Elections ---


def value_of(leader: Participant | None) -> str:
    return "nobody" if leader is None else leader.value.decode()


async def test_observer_sees_every_leader_and_proclamation(
    cluster: Cluster, kv: AsyncClient
) -> None:
    async with cluster.client() as other:
        election = kv.election("observed")
        assert isinstance(election, Election)
        assert await election.leader() is None
        seen: list[str] = []

        async def observe() -> None:
            async for leader in other.election("observed").observe():
                seen.append(value_of(leader))
                if seen[1:] and leader is None:
                    return

        observer = asyncio.create_task(observe())

        async def first() -> bool:
            return bool(seen)

        await eventually(first, "the observer reports that there is no leader")

        async def lead(client: AsyncClient, name: str) -> int:
            async with client.election("observed").campaign(name) as leadership:
                leader = await election.leader()
                assert leader == Participant(name.encode(), leadership.token)
                await leadership.proclaim(f"{name} is ready")
                await leadership.proclaim(f"{name} is done")
                return leadership.token

        names = [f"candidate {number}" for number in range(6)]
        tokens = await asyncio.gather(
            *(lead((kv, other)[number % 2], name) for number, name in enumerate(names))
        )
        await observer
        order = [name for _, name in sorted(zip(tokens, names, strict=True))]
        expected = [
            text for name in order for text in (name, f"{name} is ready", f"{name} is done")
        ]
        assert seen == ["nobody", *expected, "nobody"]


@pytest.mark.slow
async def test_the_next_candidate_leads_when_the_leader_dies(
    cluster: Cluster, kv: AsyncClient
) -> None:
    election = kv.election("scheduler", ttl=TTL)
    with Program(cluster, LEADER) as program:
        token = int(await program.line())
        assert await election.leader() == Participant(b"mortal", token)
        campaign = asyncio.create_task(election.campaign("heir").acquire())
        program.kill()
        assert await campaign > token
        leader = await election.leader()
        assert value_of(leader) == "heir"


async def test_deposed_leader_cannot_proclaim(kv: AsyncClient) -> None:
    election = kv.election("deposed")

    async def lead() -> None:
        async with election.campaign("old") as leadership:
            (lease,) = await kv.leases()
            await kv.revoke_lease(lease.id)
            with pytest.raises(LockLost, match="its lease expired or was revoked"):
                await leadership.proclaim("still here")
            assert leadership.lost.is_set()

    with pytest.raises(LockLost, match="the leadership of 'deposed' was lost"):
        await lead()
    assert await election.leader() is None


async def test_a_leadership_survives_the_nodes_that_granted_it(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as cluster, cluster.client() as kv:
        election = kv.election("scheduler", ttl=LONG_TTL)
        async with election.campaign("first") as leadership:
            leaders = election.observe()
            assert value_of(await anext(leaders)) == "first"
            (await cluster.leader()).kill()
            await leadership.proclaim("still here")
            assert value_of(await anext(leaders)) == "still here"
            assert not leadership.lost.is_set()


def test_election_works_with_the_blocking_client(cluster: Cluster) -> None:
    with Client(cluster.endpoints) as kv:
        election = kv.election("threads")
        with election.campaign("main") as leadership:
            leadership.proclaim("ready")
            leader = election.leader()
            assert leader is not None
            assert (leader.value, leader.token) == (b"ready", leadership.token)
            assert next(election.observe()) == leader
        assert election.leader() is None


# --- Parties ---


def names(members: tuple[Participant, ...]) -> list[str]:
    return [member.value.decode() for member in members]


async def until(party: AsyncIterator[tuple[Participant, ...]], wanted: list[str]) -> None:
    """Read member lists from `party` until the names in one are exactly `wanted`."""
    async for members in party:
        if names(members) == wanted:
            return


async def test_party_observer_sees_joins_and_leaves(cluster: Cluster, kv: AsyncClient) -> None:
    async with cluster.client() as other:
        party = kv.party("guests")
        assert isinstance(party, Party)
        guests = other.party("guests").observe()
        assert await anext(guests) == ()
        async with party.join("ada") as ada:
            assert await anext(guests) == (Participant(b"ada", ada.token),)
            async with party.join("grace"):
                assert names(await anext(guests)) == ["ada", "grace"]
                assert names(await party.members()) == ["ada", "grace"]
            assert names(await anext(guests)) == ["ada"]
        assert await anext(guests) == ()
        assert await kv.leases() == (), "no leases may remain"


@pytest.mark.slow
async def test_crashed_member_is_removed_after_its_ttl(cluster: Cluster, kv: AsyncClient) -> None:
    party = kv.party("workers", ttl=TTL)
    with Program(cluster, GUEST) as program:
        token = int(await program.line())
        async with party.join("survivor"):
            assert (await party.members())[0].token == token
            program.kill()
            await until(party.observe(), ["survivor"])


async def test_member_rejoins_automatically_after_losing_its_lease(kv: AsyncClient) -> None:
    party = kv.party("workers", ttl=TTL)
    async with party.join("sleeper") as presence:
        token = presence.token
        # Only an observer is sure to see the empty party, because the member may rejoin first.
        observed = party.observe()
        await until(observed, ["sleeper"])
        (lease,) = await kv.leases()
        await kv.revoke_lease(lease.id)
        assert await anext(observed) == ()
        await until(observed, ["sleeper"])

        async def knows_leader() -> bool:
            return presence.token > token

        await eventually(knows_leader, "the paused candidate has a new token")
    assert await party.members() == ()


def test_party_works_with_the_blocking_client(cluster: Cluster) -> None:
    with Client(cluster.endpoints) as kv:
        party = kv.party("threads")
        with party.join("main") as presence:
            assert [member.token for member in party.members()] == [presence.token]
            assert next(party.observe()) == party.members()


def test_party_and_view_can_be_left_in_a_later_event_loop(cluster: Cluster) -> None:
    kv = cluster.client()
    party = kv.party("two loops")
    stack = AsyncExitStack()
    asyncio.run(stack.enter_async_context(party.join()))
    view = asyncio.run(stack.enter_async_context(kv.view(prefix="two loops/")))
    with pytest.raises(ClientClosed, match="event loop has ended"):
        len(view)
    asyncio.run(stack.aclose())
    assert asyncio.run(party.members()) == ()
    asyncio.run(kv.close())
