"""Measure how three nodes with TLS and auth recover from a fault. Each round uses a new cluster.

    kill-clients      The leader is killed, and 1,000 clients with a certificate send a put.
    kill-locks        The same, with 200 password users that hold locks.
    slow-disk         A leader's syncs take 2 seconds.
    hung-disk         A leader's syncs do not return.
    stuttering-disk   A leader's disk stalls for 0.9 seconds of every second.
    stalling-disk     A leader's disk stalls for 2 seconds of every 12.
    cut-link          The link between two leaders drops all packets. This row requires root.

Service counts as normal after the last put that fails or takes over 250 ms. The kill rows then
restart the node, and report the 12 seconds after it has rejoined as "restart".
"""

import asyncio
import contextlib
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bench import stalls
from bench.crowd import PASSWORD, put_fails
from bench.large import Results
from bench.ratios import Row
from kvorum import TLS, AsyncClient, KvorumError
from tests.chaos import network
from tests.chaos.topology import NetworkFaults
from tests.kit.certificates import Authority
from tests.kit.cluster import Cluster, Location, NodeProcess, eventually, loopback
from tests.kit.preload import compile_library

SLOW_SYNCS = Path(__file__).with_name("slow_syncs.c")
ROWS = (
    Row("kill-clients", "kill", 1000, "certificate"),
    Row("kill-locks", "kill", 200, "password"),
    Row("slow-disk", "slow", 16, "certificate"),
    Row("hung-disk", "hung", 16, "certificate"),
    Row("stuttering-disk", "stutter", 16, "certificate"),
    Row("stalling-disk", "stall", 16, "certificate"),
    Row("cut-link", "cut", 16, "certificate"),
)
NAMES = ("n1", "n2", "n3")
CLIENT_PROCESSES = 10
"""With hundreds of clients, one iteration of a process's loop can outlast a handshake's timeout."""
SYNC_MS = {"slow": 2000, "hung": 3_600_000}
OBSERVATION_SECONDS = 12.0
"""Longer than the default TTL of a lock, than the time after which accounts are stale, and than the
wait before a restarted node regains its leadership.
"""
NORMAL_SECONDS_MAX = 0.25
PAUSE_SECONDS = 0.1


def measure(
    directory: Path,
    rows: Sequence[Row],
    rounds: int,
    clients: int | None,
    log: Callable[[str], None],
) -> Results:
    """Run `rows`. `clients` overrides their numbers of clients."""
    results = Results()
    for row in list(rows) * rounds:
        if row.operation == "cut" and (reason := network.missing()):
            log(f"skipping {row.name}: {reason}")
            continue
        # A round has its own thread, because it may enter a network namespace.
        with tempfile.TemporaryDirectory(dir=directory) as name, ThreadPoolExecutor(1) as thread:
            values = thread.submit(
                asyncio.run, _run(Path(name), row, clients or row.in_flight)
            ).result()
        log(f"{row.name}: {values}")
        results.add({f"{row.name}: {name}": value for name, value in values.items()})
    return results


async def _run(directory: Path, row: Row, clients: int) -> dict[str, float]:
    async with contextlib.AsyncExitStack() as stack:
        locations = loopback(len(NAMES))
        if row.operation == "cut":
            net = stack.enter_context(network.network((*NAMES, "client")))
            network.enter(net.topology.namespace("client"))
            locations = [net.location(name) for name in NAMES]
        elif row.operation in SYNC_MS or row.operation in stalls.PATTERNS:
            preload = f"LD_PRELOAD={compile_library(SLOW_SYNCS, directory)}"
            locations = [
                Location(one.address, ("env", preload, f"SYNC_DELAY={directory / name}.delay"))
                for name, one in zip(NAMES, locations, strict=True)
            ]
        partitions = 1 if row.operation == "kill" else 4
        cluster = Cluster(directory, locations=locations, options=[f"--partitions={partitions}"])
        stack.callback(cluster.end)
        authority = Authority(directory / "certificates")
        cluster.client_tls = TLS(*authority.user("admin").paths())
        admin = await stack.enter_async_context(cluster.client())
        users = [f"user{number}" if row.setup == "password" else "" for number in range(clients)]
        await _start(cluster, authority, admin, users)
        if row.operation == "kill":
            return await _kill_and_restart_leader(cluster, authority, admin, users, stack)

        async def are_leaders_spread() -> bool:
            leaders[:] = [(await cluster.leader(group)).name for group in range(partitions + 1)]
            return set(leaders[1:]) == set(NAMES)

        def inject() -> None:
            if row.operation == "cut":
                link = leaders[0], next(name for name in leaders if name != leaders[0])
                net.set(NetworkFaults(frozenset((link, link[::-1]))))
            else:
                (directory / f"{leaders[1]}.delay").write_bytes(bytes(SYNC_MS[row.operation]))

        leaders: list[str] = []
        await eventually(are_leaders_spread, "every node leads a partition")
        writers = [await stack.enter_async_context(cluster.client(timeout=5)) for _ in users]
        if pattern := stalls.PATTERNS.get(row.operation):
            delay_file = directory / f"{leaders[1]}.delay"
            values = await stalls.observe(cluster, writers, delay_file, pattern)
        else:
            values = await _observe(writers, inject)
        await asyncio.gather(*(kv.close() for kv in writers))
        return values


async def _start(
    cluster: Cluster, authority: Authority, admin: AsyncClient, users: Sequence[str]
) -> None:
    async def is_auth_enabled() -> bool:
        with contextlib.suppress(KvorumError):  # a node may still be starting
            await admin.enable_auth()
            return True
        return False

    for node in cluster.nodes:
        _start_node(node, authority)
    await admin.add_role("all")
    await admin.grant(
        "all", everything=True, read=True, write=True, capabilities=["users", "status"]
    )
    await admin.add_user("admin", roles=["all"])
    await asyncio.gather(
        *(admin.add_user(user, password=PASSWORD, roles=["all"]) for user in users if user)
    )
    await eventually(is_auth_enabled, "auth is enabled")
    await cluster.caught_up(group=0)


def _start_node(node: NodeProcess, authority: Authority) -> None:
    ca, certificate, key = authority.node(node.name, [node.address.partition(":")[0]]).paths()
    node.start("--tls-ca", ca, "--tls-certificate", certificate, "--tls-key", key)


async def _kill_and_restart_leader(
    cluster: Cluster,
    authority: Authority,
    admin: AsyncClient,
    users: Sequence[str],
    stack: contextlib.AsyncExitStack,
) -> dict[str, float]:
    def ask(crowd: subprocess.Popen[bytes], method: str) -> int:
        assert crowd.stdin is not None
        assert crowd.stdout is not None
        crowd.stdin.write(f"{method}\n".encode())
        return int(crowd.stdout.readline())

    async def run(method: str) -> list[int]:
        return await asyncio.gather(*(asyncio.to_thread(ask, one, method) for one in crowds))

    async def timed(method: str) -> tuple[float, int]:
        started = time.monotonic()
        counts = await run(method)
        return time.monotonic() - started, sum(counts)

    async def term() -> int:
        return (await admin.status((await cluster.leader()).address)).groups[1].term

    async def has_rejoined() -> bool:
        with contextlib.suppress(KvorumError):  # the node may still be starting
            groups = (await admin.status(killed.address)).groups
            return any(one.group == 1 and one.term >= term_after for one in groups)
        return False

    crowds, values = [], {}
    files = authority.user("machine" if any(users) else "admin").paths()
    command = [sys.executable, "-m", "bench.crowd", (await cluster.leader()).address, *files]
    for number in range(CLIENT_PROCESSES):
        share = users[number::CLIENT_PROCESSES]
        crowd = subprocess.Popen(
            [*command, *share], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0
        )
        crowds.append(stack.enter_context(crowd))
        stack.callback(crowd.kill)
    first_term = await term()
    await run("connect")
    if not any(users):
        values["one handshake per client, seconds"], _ = await timed("handshake")
    term_before = await term()
    # After such an election, the clients keep a connection that survives the fault.
    values["elections before the fault (must be 0)"] = term_before - first_term
    killed = await cluster.leader()
    killed.kill()
    seconds, failures = await timed("put")
    values |= {"all served, seconds": seconds, "failed puts": failures}
    if any(users):
        await asyncio.sleep(OBSERVATION_SECONDS - seconds)
        values["lost locks"] = sum(await run("lost_locks"))
    term_after = await term()
    values["further elections"] = term_after - term_before - 1

    await run("start_writing")
    _start_node(killed, authority)
    await eventually(has_rejoined, f"{killed.name} has rejoined the cluster")
    await asyncio.sleep(OBSERVATION_SECONDS)
    values["restart, failed puts"] = sum(await run("stop_writing"))
    values["restart, slowest put, seconds"] = max(await run("slowest_put_ms")) / 1000
    if any(users):
        values["restart, lost locks"] = sum(await run("lost_locks")) - values["lost locks"]
    return values | {"restart, leader changes": await term() - term_after}


async def _observe(writers: Sequence[AsyncClient], inject: Callable[[], None]) -> dict[str, float]:
    """Inject a fault while each of `writers` holds a lock and writes its own key."""
    slow_until, failures = 0.0, 0

    async def write(kv: AsyncClient, key: str) -> None:
        nonlocal slow_until, failures
        while (sent := time.monotonic()) < injected + OBSERVATION_SECONDS:
            has_failed = await put_fails(kv, key)
            failures += has_failed
            if has_failed or time.monotonic() - sent > NORMAL_SECONDS_MAX:
                slow_until = time.monotonic() - injected
            await asyncio.sleep(PAUSE_SECONDS)

    keys = {kv: f"{{{number}}}" for number, kv in enumerate(writers)}
    locks = [kv.lock(key) for kv, key in keys.items()]
    await asyncio.gather(
        *(lock.acquire() for lock in locks), *(kv.put(key, "") for kv, key in keys.items())
    )
    inject()
    injected = time.monotonic()
    await asyncio.gather(*(write(kv, key) for kv, key in keys.items()))
    held = [lock for lock in locks if lock.held]
    await asyncio.gather(*(lock.release() for lock in held))
    return {
        "normal latency after, seconds": slow_until,
        "failed puts": failures,
        "lost locks": len(locks) - len(held),
    }
