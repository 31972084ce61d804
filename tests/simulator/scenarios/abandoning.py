"""A scenario that checks that a write is not applied long after its caller has given up.

Each process starts a bulk load, so that its further writes wait for admission for seconds. It uses
the client library, ``kvorum.v1.Store`` or etcd's API. Those further writes time out or are
cancelled. Another client, which does not wait behind the load, then overwrites the key, and that
value must remain. The leadership may move meanwhile, so that a withdrawal meets a retry.

In every fourth run, the node that has forwarded the write hangs instead, and so cannot withdraw it.

The txns of the load share a session with the withdrawn writes. Each must be applied exactly once.
"""

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial

from kvorum import DeadlineExceeded, Put, Unavailable, UnknownOutcome
from kvorum_proto import command_pb2 as wire
from kvorum_proto import etcd_pb2 as etcd
from kvorum_proto import store_pb2 as store
from kvorum_server.events import TransferRequested
from tests.simulator.clients.grpc_channel import CallFailed, Channel
from tests.simulator.clients.process import Process
from tests.simulator.profiles import Profile
from tests.simulator.scenarios.bulk_loads import TIMEOUT
from tests.simulator.scenarios.holding import ENTRY_KEYS, draw_options
from tests.simulator.scenarios.process_cluster import ProcessCluster
from tests.simulator.scenarios.scripted_cluster import KEYS
from tests.simulator.simulation import Report, report_on

NAME = "timeouts under load"

TXNS = 50
"""The txns of one load. The three loads together take six seconds to apply."""
WRITES = 12
"""The writes of one process that may be abandoned."""

WITHDRAWAL_SECONDS = 0.75
"""The time in which a withdrawal must reach the leader. It may pass a follower's backend, which
checks deadlines four times a second, and both nodes are busy applying entries.
"""
FORWARD_SECONDS = 0.3
"""The time in which a follower forwards the calls that it has received."""
HANG_SECONDS = 5.0
"""Long enough for the leader to admit everything that the follower has forwarded."""

Load = Callable[[list[bytes]], Awaitable[object]]
Write = Callable[[bytes, float], Awaitable[object]]


class Abandoning:
    """One run of the scenario."""

    def __init__(self, setup: ProcessCluster, generator: random.Random) -> None:
        self._setup, self._generator = setup, generator
        self._cluster = setup.cluster
        self._cluster.grpc_servers = []

    def run(self, *, has_hang: bool) -> None:
        """Raise an exception on any failure."""
        setup = self._setup
        self._cluster.start()
        setup.wait(lambda: "" if setup.has_leader else "no leader yet")
        programs = [
            self._use_library,
            partial(self._use_grpc, _store_put),
            partial(self._use_grpc, _etcd_put),
        ]
        if has_hang:
            programs = [self._hang_forwarder]
        elif self._generator.random() < 0.5:
            programs.append(self._transfer_leadership)
        for program in programs:
            setup.enter(program).start()
        setup.finish()

    async def _transfer_leadership(self, process: Process) -> None:
        await asyncio.sleep(process.generator.uniform(0, 4))
        for node in self._cluster.holders(KEYS):
            node.put(TransferRequested(KEYS, None))

    async def _use_library(self, process: Process) -> None:
        async with process.client(timeout=TIMEOUT) as kv:

            async def load(keys: list[bytes]) -> None:
                await kv.txn(then=[Put(key, "bulk") for key in keys])

            await self._write(
                process, load, lambda key, timeout: kv.put(key, "old", timeout=timeout)
            )

    async def _use_grpc(self, put: Callable[[bytes], tuple[str, bytes]], process: Process) -> None:
        channel = Channel(process)
        await channel.ready.wait()

        load = partial(_load, channel)
        await self._write(process, load, lambda key, timeout: _send(channel, *put(key), timeout))
        channel.retire()

    async def _hang_forwarder(self, process: Process) -> None:
        nodes = self._cluster.holders(KEYS)
        follower = next(node for node in nodes if not node.manager.replicas[KEYS].is_leader)
        while (channel := Channel(process)).node != follower.number:
            channel.retire()
        await channel.ready.wait()
        put = process.generator.choice((_store_put, _etcd_put))
        txns = [[b"%d/%d" % (n, key) for key in range(ENTRY_KEYS)] for n in range(2 * TXNS)]
        async with process.client(timeout=TIMEOUT) as other:
            await other.put(b"single", "first")  # finds the leader
            await _load(channel, txns[0])  # opens the session
            loads = asyncio.gather(*(_load(channel, keys) for keys in txns[1:]))
            await asyncio.sleep(FORWARD_SECONDS)
            late = asyncio.create_task(_send(channel, *put(b"single"), 3 * FORWARD_SECONDS))
            await asyncio.sleep(FORWARD_SECONDS)
            self._setup.scheduler.after(0, follower.pause)
            await asyncio.sleep(2 * FORWARD_SECONDS)
            late.cancel()
            await other.put(b"single", "new")
            await asyncio.sleep(HANG_SECONDS)
            self._setup.scheduler.after(0, follower.resume)
            await asyncio.gather(loads, late, return_exceptions=True)
            item = await other.get(b"single")
            process.require(item.value == b"new", "a write of a hung node overwrote a newer one")
            process.completed += 1
        channel.retire()

    async def _write(self, process: Process, load: Load, write: Write) -> None:
        prefix = b"%d/" % process.endpoint
        txns = [
            [prefix + b"bulk/%d/%d" % (n, key) for key in range(ENTRY_KEYS)] for n in range(TXNS)
        ]
        keys = [prefix + b"single/%d" % number for number in range(WRITES)]
        async with process.client(timeout=TIMEOUT) as other:

            async def overwrite(key: bytes) -> None:
                await _write_or_give_up(process, write, key)
                await asyncio.sleep(WITHDRAWAL_SECONDS)
                await other.put(key, "new")

            await load(txns[0])  # opens the session
            await asyncio.gather(*map(load, txns[1:]), *map(overwrite, keys))
            await load([prefix + b"last"])  # passes the queue behind any abandoned write
            async for item in other.scan(prefix=prefix + b"single/"):
                process.require(item.value == b"new", f"an abandoned write overwrote {item.key}")
                process.completed += 1
            versions = [item.version async for item in other.scan(prefix=prefix + b"bulk/")]
            process.require(versions == [1] * TXNS * ENTRY_KEYS, "a txn was lost or repeated")


async def _write_or_give_up(process: Process, write: Write, key: bytes) -> None:
    generator = process.generator
    await asyncio.sleep(generator.uniform(0, 6))
    seconds = generator.choice((0.001, 0.05, 0.3, 1.5))
    is_cancelled = generator.random() < 0.5
    failures = (TimeoutError, UnknownOutcome, Unavailable, DeadlineExceeded, CallFailed)
    with contextlib.suppress(*failures):
        async with asyncio.timeout(seconds if is_cancelled else None):
            await write(key, TIMEOUT if is_cancelled else seconds)
            return
    process.unknown += 1


async def _send(channel: Channel, path: str, request: bytes, timeout: float) -> None:
    with channel.open(path, timeout) as call:
        call.write(request, is_last=True)
        await call.read()


async def _load(channel: Channel, keys: list[bytes]) -> None:
    puts = [wire.Operation(put=wire.Put(key=key, value=b"bulk")) for key in keys]
    request = store.TxnRequest(success=puts).SerializeToString()
    await _send(channel, "/kvorum.v1.Store/Txn", request, TIMEOUT)


def _store_put(key: bytes) -> tuple[str, bytes]:
    return "/kvorum.v1.Store/Put", store.PutRequest(key=key, value=b"old").SerializeToString()


def _etcd_put(key: bytes) -> tuple[str, bytes]:
    return "/etcdserverpb.KV/Put", etcd.PutRequest(key=key, value=b"old").SerializeToString()


def report_of(seed: int, *, profile: Profile, print_lines: bool = False) -> Report:
    """Run the scenario with `seed`. Failures are reported, not raised."""
    generator = random.Random(f"{NAME} {seed}")
    options = replace(draw_options(generator, profile, ttl=None), partitions=1)
    setup = ProcessCluster(seed, options, print_lines=print_lines)
    # Comparing all rows every few entries would dominate these runs.
    setup.cluster.check_interval_factor = 100
    run = partial(Abandoning(setup, generator).run, has_hang=seed % 4 == 0)
    return report_on(seed, setup.simulation, run)
