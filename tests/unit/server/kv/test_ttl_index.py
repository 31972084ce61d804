"""Keys with a TTL from feature level 7, alone and beside those of an earlier level."""

import asyncio
import random
from dataclasses import astuple, replace

import pytest

from kvorum import LimitExceeded
from kvorum_server.config import Config
from kvorum_server.kv.features import Features
from kvorum_server.kv.rejection import Rejection
from kvorum_server.kv.sessions.lease_state import LeaseState
from kvorum_server.kv.sessions.ttl_index import TtlIndex
from kvorum_server.storage.rows import escape
from tests.simulator.scenarios.process_cluster import QUIET_CONFIG, run_processes
from tests.unit.server.kv.lease_setup import Table


def test_expiring_keys_stop_counting_when_the_level_is_raised():
    async def program(process):
        async with process.client() as kv:
            for key in "ab":
                await kv.put(key, "", ttl=30)
            with pytest.raises(LimitExceeded):
                await kv.lock("l").acquire()
            await asyncio.sleep(5)  # the node reports its supported level
            await kv.raise_level(7)
            await asyncio.sleep(2)
            async with kv.lock("l"), kv.lock("m"):
                for key in "bcde":
                    await kv.put(key, "", ttl=60)
                with pytest.raises(LimitExceeded):
                    await kv.lock("n").acquire()
            ids = [lease.id for lease in await kv.leases()]
            assert ids == sorted([item.lease async for item in kv.scan()])
            assert [lease.id for lease in await kv.leases(after=ids[0], limit=2)] == ids[1:3]
            await asyncio.sleep(40)
            assert await kv.count() == 4
            await asyncio.sleep(21)
            assert (await kv.count(), await kv.leases()) == (0, ())

    run_processes(program, config=replace(QUIET_CONFIG, initial_level=6, leases_max=2))


def test_index_behaves_like_the_table_in_memory():
    tables = Table(Config()), Table(Config())
    for step in range(300):
        states = []
        for is_indexed, table in enumerate(tables):
            draw = random.Random(step)
            if draw.random() < 0.1:
                table.restart()
            table.leases.features = Features(level=0, row_format=4 if is_indexed else 3)
            known = [identity for identity, _ in table.leases.above(0)]
            leases = table.begin(10 * step)
            leases.user, leases.user_leases_max = draw.choice([(0, 0), (1, 5), (2, 0)])
            leases.begin_transaction()
            try:
                change(leases, known, draw)
            except Rejection:
                leases.roll_back()
            else:
                leases.roll_back() if draw.random() < 0.3 else leases.end_transaction()
            table.finish()
            listed = [(identity, astuple(lease)[:6]) for identity, lease in leases.above(0)]
            owned = sorted(leases.owned_by(leases.users())), leases.owned_keys(1)
            states.append((listed, sorted(leases.due(10 * step)), len(leases), owned))
        assert states[0] == states[1]
    assert TtlIndex(1, tables[1].overlay).total > 10


def change(leases, known, draw):
    for identity in draw.sample(known, min(len(known), 2)):
        action = draw.randrange(4)
        if action == 0:
            leases.renew(identity)
        elif action == 1:
            leases.end(identity)
        elif action == 2 and leases.find(identity).keys:
            leases.move(escape(b"k"), identity, 0)
            if draw.random() < 0.3:
                leases.grant(identity, 100)
    leases.move(escape(b"k"), 0, leases.grant(0, draw.randrange(1, 900), is_private=True))


def test_expired_lock_precedes_a_backlog_of_keys():
    table = Table()
    index = TtlIndex(1, table.overlay)
    for identity in range(1, 9):
        index.replace(identity, None, LeaseState(5, 20 - identity, False, True, 1))
    index.store()
    table.overlay.flush()
    table.restart()
    table.grant(99, 500)
    assert table.leases.due(500) == [99, 8, 7]
