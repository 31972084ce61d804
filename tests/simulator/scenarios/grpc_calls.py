"""A scenario of gRPC clients that call any node through its HTTP/2 server and backend.

Client processes send bursts of unary calls with deadlines, cancellations and request ids. Some
watch while they write, and read slowly. At the end, each partition's history must be linearizable,
and every watch must have received each event once and in order. The nodes must have released all
buffers, calls and watches.

The scenario does not cover accepting connections, TLS, auth, ``Scan`` or the lease calls.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable
from dataclasses import replace

from kvorum._client import AsyncClient
from kvorum._core.routing import RoutingTable
from kvorum_proto.kv_pb2 import WatchCreate
from kvorum_server.types import GroupId
from tests.simulator.checks.checkers import require
from tests.simulator.checks.final_checks import check_linearizable, replay_all
from tests.simulator.checks.freshness import check_freshness
from tests.simulator.checks.linearizability import Call, mutates
from tests.simulator.checks.operations import Decided
from tests.simulator.checks.replay import Applied
from tests.simulator.checks.traits import revision_of
from tests.simulator.checks.watch_delivery import check_watch_delivery
from tests.simulator.clients.grpc_requests import UNARY_OPERATIONS
from tests.simulator.clients.grpc_user import GrpcUser, History
from tests.simulator.clients.grpc_watch import GrpcWatch
from tests.simulator.clients.process import Process
from tests.simulator.clients.workload import Workload
from tests.simulator.scenarios.run import ScenarioRun
from tests.simulator.world.grpc_server import GrpcServer
from tests.simulator.world.scheduler import SECOND

PREFIXES = (b"{a}/", b"{b}/", b"{c}/")
"""The keys of one prefix are in the same partition, so that a txn can use several."""
RANGES = ((b"{", b"|"), (b"{", b"|"), (b"{a}/", b"{a}0"), (b"{b}/key0", b""))
"""The watched ranges: all keys, one partition, and one key."""

WATCH_CHANCE = 0.2
BURST_CALLS_MAX = 6
BURSTS_PER_WATCH_MAX = 5
READ_PAUSES_SECONDS = (0.0, 0.0, 0.05, 0.3)
CATCH_UP_SECONDS = 2.0
"""How long a workload step waits for its watch."""
SETTLE_SECONDS = 20
"""The timeout of each wait at the end of the scenario.

The scenario waits for watches to catch up, nodes to release resources, and connections to close.
"""
POLL_SECONDS = 0.05


class GrpcScenario:
    """The base of scenarios whose nodes serve gRPC."""

    def __init__(self, run: ScenarioRun) -> None:
        self._generator = run.generator
        self._setup = run.setup
        self._cluster = cluster = run.setup.cluster
        cluster.grpc_servers = []
        # A node detects a lost connection only by a timeout, which some profiles do not allow for.
        simulation = run.setup.simulation
        liveness = max(simulation.options.liveness, 3 * SETTLE_SECONDS * SECOND)
        simulation.options = replace(simulation.options, liveness=liveness)
        self._users: dict[Process, GrpcUser] = {}

    def _user(self, process: Process) -> GrpcUser:
        if process not in self._users:
            self._users[process] = GrpcUser(process)
        return self._users[process]

    async def _check_resources(self) -> None:
        """Check the nodes while clients are still connected, because disconnecting hides leaks."""

        def servers() -> dict[str, GrpcServer]:
            """Return the running servers. A removed node can exit during the check."""
            return {node.name: node.grpc for node in self._cluster.members if node.grpc is not None}

        def in_use() -> dict[str, dict[str, int]]:
            return {
                name: used for name, one in servers().items() if (used := one.resources_in_use())
            }

        await _wait_until(lambda: not in_use(), SETTLE_SECONDS)
        require(not in_use(), f"idle nodes still hold resources: {in_use()}")
        for user in self._users.values():
            user.disconnect()
        await _wait_until(
            lambda: not any(one.connections for one in servers().values()), SETTLE_SECONDS
        )
        for name, server in servers().items():
            require(not server.connections, f"{name} keeps the connections of departed clients")
        require(not in_use(), f"nodes without connections still hold resources: {in_use()}")
        for name, server in servers().items():
            lost = server.process.loop.lost_errors()
            require(not lost, f"{name} has exceptions that were never retrieved: {lost}")


class GrpcCalls(GrpcScenario):
    """The gRPC scenario."""

    def __init__(self, run: ScenarioRun) -> None:
        super().__init__(run)
        cluster, generator = self._cluster, self._generator
        options = replace(cluster.options, leases=0.0)
        self._workloads = [Workload(options, generator, generator, prefix) for prefix in PREFIXES]
        self._table: RoutingTable | None = None
        self._histories: dict[GroupId, History] = defaultdict(dict)
        self._acknowledged = dict.fromkeys(cluster.key_groups, 0)
        """The newest revision of each partition that a linearizable call has returned."""
        self._watches: list[GrpcWatch] = []
        self._idle_watches: list[GrpcWatch] = []
        """The watches that are not in use, which any process may resume."""

    def _group_of(self, key: bytes) -> GroupId:
        assert self._table is not None
        return self._table.group_of(key)

    # --- Workload ---

    async def act(self, kv: AsyncClient, process: Process) -> None:
        """Send a burst of concurrent gRPC calls, or sometimes several bursts with a watch open.

        The SDK client `kv` is used only to look up the partition of each key.
        """
        self._table = self._table or await kv._caller.table("act", None)
        if self._generator.random() < WATCH_CHANCE:
            await self._watch(self._user(process))
        elif not await self._burst(self._user(process)):
            raise TimeoutError("a call failed")

    async def _burst(self, user: GrpcUser) -> bool:
        """Make concurrent calls, and return whether all succeeded."""
        count = self._generator.randint(1, BURST_CALLS_MAX)
        return all(await asyncio.gather(*(self._call(user) for _ in range(count))))

    async def _call(self, user: GrpcUser) -> bool:
        workload = self._generator.choice(self._workloads)
        operation, staleness = workload.choose(workload.options.reads)
        while not isinstance(operation, UNARY_OPERATIONS):
            operation, staleness = workload.choose(workload.options.reads)
        group = self._group_of(workload.prefix)
        outcome = await user.perform(self._histories[group], operation, staleness)
        if outcome is not None and staleness is None:
            revision = revision_of(outcome) or 0
            workload.observe_revision(revision)
            self._acknowledged[group] = max(self._acknowledged[group], revision)
        return outcome is not None

    async def _watch(self, user: GrpcUser) -> None:
        watch, pause = self._take_watch(), self._generator.choice(READ_PAUSES_SECONDS)
        following = asyncio.create_task(watch.follow(user, self._acknowledged, pause))
        try:
            for _ in range(self._generator.randint(1, BURSTS_PER_WATCH_MAX)):
                await self._burst(user)
            await self._catch_up(watch, CATCH_UP_SECONDS)
        finally:
            self._idle_watches.append(watch)
            _stop(following)

    def _take_watch(self) -> GrpcWatch:
        """Return a watch for the caller to read: at random, an idle existing one or a new one.

        A new watch starts at the current revision or at an earlier one.
        """
        generator = self._generator
        self._idle_watches = [one for one in self._idle_watches if not one.is_compacted]
        if self._idle_watches and generator.random() < 0.6:
            return self._idle_watches.pop(generator.randrange(len(self._idle_watches)))
        start, end = generator.choice(RANGES)
        wanted = WatchCreate(key=start, range_end=end, previous=generator.random() < 0.5)
        starts = {}
        if (start, end) == RANGES[0] and generator.random() < 0.5:
            newest = self._acknowledged.items()
            starts = {group: generator.randint(1, revision + 1) for group, revision in newest}
        self._watches.append(GrpcWatch(wanted, starts, self._group_of))
        return self._watches[-1]

    async def _catch_up(self, watch: GrpcWatch, seconds: float) -> bool:
        """Wait up to `seconds` for `watch` to receive the events of all writes acknowledged so far.

        Return False on timeout.
        """
        target = dict(self._acknowledged)
        return await _wait_until(lambda: watch.has_passed(target), seconds)

    # --- Final checks ---

    async def check(self, kv: AsyncClient) -> None:
        """Let all watches catch up, then check the nodes' resources and the histories."""
        await asyncio.gather(*map(self._finish_watch, self._watches))
        await self._check_resources()
        for group in self._cluster.key_groups:
            replayed = replay_all(self._cluster, group)
            logs = [watch.logs[group] for watch in self._watches if group in watch.logs]
            check_watch_delivery(logs, replayed.events, replayed.model.compacted_revision)
            history = list(self._histories[group].values())
            check_freshness(history, clock_drift=self._cluster.options.clock_drift)
            replayed.applied = as_seen_by_callers(replayed.applied, history)
            check_linearizable(history, replayed, self._cluster)

    async def _finish_watch(self, watch: GrpcWatch) -> None:
        user = self._user(self._setup.processes[-1])
        following = asyncio.create_task(watch.follow(user, self._acknowledged, 0.0))
        has_caught_up = await self._catch_up(watch, SETTLE_SECONDS)
        _stop(following)
        positions = {group: log.since for group, log in watch.logs.items()}
        require(has_caught_up, f"a watch is stuck at {positions} of {self._acknowledged}")


def as_seen_by_callers(applied: list[Applied], history: list[Call]) -> list[Applied]:
    """Return a copy of the `applied` commands that can be compared with the calls in `history`.

    Session ids and sequence numbers are set to zero, because gRPC callers do not know them. Each
    txn that wrote something is replaced by the txn that its caller sent. Raise Violation if the two
    lead to different states.
    """
    txns = {
        call.outcome.revision: call.operation
        for call in history
        if isinstance(call.outcome, Decided) and mutates(call.outcome)
    }
    seen = []
    for one in applied:
        executed = (
            txns.get(one.after.revision, one.executed) if mutates(one.outcome) else one.executed
        )
        # Recompute the result. A txn's reads may be truncated in the applied result, but the
        # backend fetches the rest before it responds to the caller.
        after, outcome = one.before.apply(executed)
        require(
            after == one.after,
            f"entry {one.index} applied {one.executed}, but a caller saw {executed}",
        )
        seen.append(replace(one, session=0, sequence=0, executed=executed, outcome=outcome))
    return seen


def _stop(task: asyncio.Task[None]) -> None:
    """Cancel `task`, or raise the exception that has ended it."""
    if not task.cancel():
        task.result()


async def _wait_until(condition: Callable[[], bool], seconds: float) -> bool:
    """Return whether `condition` becomes true within `seconds`."""
    for _ in range(round(seconds / POLL_SECONDS)):
        if condition():
            return True
        await asyncio.sleep(POLL_SECONDS)
    return condition()
