"""Use the main features together on real nodes, with each consensus protocol."""

from pathlib import Path

import pytest

from kvorum_proto.agreement import PROTOCOLS
from tests.kit.cluster import LONG_TTL, running_cluster

KEYS = [f"account/{number}" for number in range(16)]


@pytest.mark.essential
@pytest.mark.parametrize("consensus", PROTOCOLS)
async def test_lock_counter_and_transactions_survive_a_leader_crash(
    consensus: str, tmp_path: Path
) -> None:
    options = ["--consensus", consensus, "--partitions", "4"]
    async with (
        running_cluster(tmp_path, options=options) as cluster,
        cluster.client() as kv,
        cluster.client() as rival,
        kv.lock("payday", ttl=LONG_TTL) as lock,
    ):

        async def pay_twice() -> None:
            for protocol in ("2pc", "3pc"):
                async with kv.transaction(protocol=protocol, holding=lock) as t:
                    for key in KEYS:
                        t.increment(key)
                await kv.counter("payments").add(1)

        await pay_twice()
        (await cluster.leader()).kill()
        await pay_twice()

        assert not await rival.lock("payday").try_acquire()
        assert await rival.counter("payments").get() == 4
        assert [item.text async for item in rival.scan(prefix="account/")] == ["4"] * len(KEYS)
