"""Bank transfers across eight partitions during crashes and membership changes.

Four clients transfer money while nodes and clients are killed, and while a node is added and
another is drained and removed. The total must stay constant, transfers must keep making progress,
and no lock may remain at the end.
"""

from pathlib import Path

import pytest

from kvorum import AsyncClient
from kvorum._core.routing import CATALOG_GROUP
from tests.integration.support.members import add, done, membership, node_of, wait_for_removal
from tests.kit.cluster import Cluster, NodeProcess, Program, eventually, running_cluster

pytestmark = pytest.mark.timeout(240)

ACCOUNTS = 30
THREADS = 2
"""Client threads in each of the two programs."""
MOVES = 10
"""Transfers that must commit between two faults."""

MOVE_MONEY = f"""
import random
from kvorum import KvorumError

def move_money(number):
    chance = random.Random()
    def move(t):
        source, target = chance.sample(range({ACCOUNTS}), 2)
        balance = int(t.get(f"account/{{source}}").value)
        t.put(f"account/{{source}}", str(balance - 1))
        t.increment(f"account/{{target}}")
        t.increment(f"moves/{{number}}")
    while True:
        try:
            kv.run_transaction(move, protocol=chance.choice(("2pc", "3pc")), timeout=10)
        except KvorumError:
            pass

for number in range({THREADS}):
    threading.Thread(target=move_money, args=(f"{{sys.argv[1][:15]}}/{{number}}",)).start()
"""


async def sum_of(kv: AsyncClient, prefix: str) -> int:
    """Return the sum of the values under `prefix`."""
    return sum([int(item.value) async for item in kv.scan(prefix=prefix)])


async def more_moves(kv: AsyncClient) -> None:
    """Wait until MOVES more transfers have committed."""
    before = await sum_of(kv, "moves/")

    async def moved() -> bool:
        return await sum_of(kv, "moves/") >= before + MOVES

    await eventually(moved, f"{MOVES} more transactions commit")


async def crash(kv: AsyncClient, node: NodeProcess) -> None:
    """Kill `node`, wait for more transfers, and restart it."""
    node.kill()
    await more_moves(kv)
    node.start()


async def emptied(cluster: Cluster, name: str) -> None:
    """Wait until the node `name` holds no partition."""

    async def has_no_replicas() -> bool:
        groups = (await membership(cluster)).groups
        return all(
            group.settled and name not in (*group.voters, *group.learners)
            for group in groups
            if group.group != CATALOG_GROUP
        )

    await eventually(has_no_replicas, f"{name} holds no partition")


async def test_total_balance_is_constant_during_crashes_and_membership_changes(
    tmp_path: Path,
) -> None:
    options = ("--partitions", "8", "--moving-groups-max", "8")
    async with (
        running_cluster(tmp_path, 5, options=options) as cluster,
        cluster.client() as kv,
    ):
        await kv.put_many({f"account/{number}": "100" for number in range(ACCOUNTS)})
        with Program(cluster, MOVE_MONEY) as first, Program(cluster, MOVE_MONEY):
            await more_moves(kv)
            await crash(kv, await cluster.leader(1))
            first.kill()
            with Program(cluster, MOVE_MONEY):
                await add(cluster, tmp_path, "m6")
                await crash(kv, await cluster.leader(2))
                await done(cluster, "member", "drain", "n2")
                await emptied(cluster, "n2")
                await crash(kv, node_of(cluster, "m6"))
                await done(cluster, "member", "remove", "n2")
                await wait_for_removal(cluster, "n2")
                await more_moves(kv)

        async def all_transactions_finished() -> bool:
            return not await kv.transactions()

        await eventually(all_transactions_finished, "no lock and no unfinished transaction is left")
        assert await sum_of(kv, "account/") == 100 * ACCOUNTS
