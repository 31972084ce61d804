"""gRPC callers during shutdowns, crashes and network faults, and in unusual environments."""

import asyncio
import contextlib
import json
import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
from grpc_health.v1.health_pb2 import HealthCheckResponse

from kvorum_proto import store_pb2 as api
from kvorum_server.api.backend.limits import PAGES_PER_NODE
from tests.integration.support.forwarders import (
    Network,
    cluster_behind,
    is_peer_stream_of_n3,
    tags_by_node,
)
from tests.kit.cluster import (
    UNREACHABLE,
    Cluster,
    NodeProcess,
    eventually,
    running_cluster,
)
from tests.kit.store_stub import final_status, read_changes, start_call, start_watch

RETRY_POLICY = {
    "maxAttempts": 5,
    "initialBackoff": "0.05s",
    "maxBackoff": "1s",
    "backoffMultiplier": 2,
    "retryableStatusCodes": ["UNAVAILABLE"],
}


def connect(address: str) -> grpc.aio.Channel:
    """Return a channel that never retries a call."""
    return grpc.aio.insecure_channel(address, [("grpc.enable_retries", 0)])


async def wait_until_serving(node: NodeProcess) -> None:
    async def is_serving() -> bool:
        async with connect(node.address) as channel:
            with contextlib.suppress(grpc.aio.AioRpcError):
                response = await channel.unary_unary("/grpc.health.v1.Health/Check")(b"")
                return bool(HealthCheckResponse.FromString(response).status == 1)
        return False

    await eventually(is_serving, f"{node.name} is serving")


class Writers:
    """Concurrent loops that each increment one key and put another, without request ids."""

    COUNT = 16

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self._channel = channel
        self.counts = [0] * self.COUNT
        """The acknowledged increments of each loop."""
        self.errors: list[grpc.aio.AioRpcError] = []
        self._is_stopping = False
        self._loops = asyncio.gather(*map(self._write, range(self.COUNT)))

    async def _write(self, number: int) -> None:
        try:
            while not self._is_stopping:
                result = await start_call(self._channel, api.IncrementRequest(key=b"n%d" % number))
                self.counts[number] += 1
                assert result.value == self.counts[number], "an increment was lost or repeated"
                await start_call(self._channel, api.PutRequest(key=b"put", value=b"v"))
        except grpc.aio.AioRpcError as error:
            self.errors.append(error)

    async def advance(self) -> None:
        """Wait until every writer task has completed at least three more increments."""
        before = list(self.counts)

        async def has_advanced() -> bool:
            assert not self.errors
            if self._loops.done():
                self._loops.result()
            return all(now > then + 2 for now, then in zip(self.counts, before, strict=True))

        await eventually(has_advanced, "all writers have advanced")

    async def stop(self) -> None:
        self._is_stopping = True
        await self._loops

    async def check_stored_counts(self, cluster: Cluster) -> None:
        async with cluster.client() as kv:
            stored = {item.key: int(item.value) async for item in kv.scan(prefix="n")}
        assert stored == {b"n%d" % number: count for number, count in enumerate(self.counts)}


# --- Shutdown and crashes ---


@pytest.mark.parametrize("count", [1, 3])
async def test_sigterm_reports_not_serving_and_finishes_running_writes(
    count: int, tmp_path: Path
) -> None:
    async with running_cluster(tmp_path, count) as cluster:
        node = await cluster.leader()
        await wait_until_serving(node)
        async with connect(node.address) as channel:
            stub: Any = channel.unary_stream("/grpc.health.v1.Health/Watch")
            health = stub(b"")
            assert HealthCheckResponse.FromString(await health.read()).status == 1
            watch = await start_watch(channel, api.WatchRequest(key=b"quiet"))
            writers = Writers(channel)
            await writers.advance()
            node.signal(signal.SIGTERM)
            status = HealthCheckResponse.FromString(await health.read()).status
            assert status == HealthCheckResponse.NOT_SERVING
            assert await final_status(watch) == ("UNAVAILABLE", "STOPPING")
            assert await asyncio.to_thread(node.wait) == 0
            await writers.stop()
        assert [error.code().name for error in writers.errors] == ["UNAVAILABLE"] * Writers.COUNT
        node.start()
        # No call that failed was applied.
        await writers.check_stored_counts(cluster)


async def test_write_that_outlasts_the_shutdown_is_not_reported_as_retryable(
    tmp_path: Path,
) -> None:
    """A retry policy repeats UNAVAILABLE, and this write may still be committed."""
    async with running_cluster(tmp_path, options=["--shutdown-grace-ms", "1000"]) as cluster:
        leader = await cluster.leader()
        async with connect(leader.address) as channel:
            await start_call(channel, api.IncrementRequest(key=b"n"))
            for node in cluster.nodes:
                if node is not leader:
                    node.signal(signal.SIGSTOP)
            write = start_call(channel, api.IncrementRequest(key=b"n"))

            async def is_appended() -> bool:
                status = await cluster.status(leader)
                return status is not None and status.groups[1].log_last > status.groups[1].commit

            await eventually(is_appended, "the write is in the leader's log")
            leader.signal(signal.SIGTERM)
            assert await final_status(write) == ("DEADLINE_EXCEEDED", "UNKNOWN_OUTCOME")
        assert await asyncio.to_thread(leader.wait) == 0


async def test_sigterm_sends_goaway_twice(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        reader, writer = await asyncio.open_connection(*node.address.split(":"))
        with contextlib.closing(writer):
            writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes([0, 0, 0, 4, 0, 0, 0, 0, 0]))
            received = await reader.readexactly(9)
            node.signal(signal.SIGTERM)
            received += await reader.read()
    goaways = []
    while received:
        end = 9 + int.from_bytes(received[:3])
        if received[3] == 7:
            goaways.append((int.from_bytes(received[9:13]), int.from_bytes(received[13:17])))
        received = received[end:]
    assert goaways == [(2**31 - 1, 0), (0, 0)], "each has the last stream id and NO_ERROR"


@pytest.mark.parametrize("policy", ["round_robin", "pick_first"])
@pytest.mark.rotated(after=1)
async def test_rolling_restart_with_a_standard_retry_policy_fails_no_write(
    policy: str, tmp_path: Path
) -> None:
    config = {
        "loadBalancingConfig": [{policy: {}}],
        "methodConfig": [{"name": [{"service": "kvorum.v1.Store"}], "retryPolicy": RETRY_POLICY}],
    }
    options = [("grpc.service_config", json.dumps(config)), ("grpc.max_reconnect_backoff_ms", 200)]
    async with (
        running_cluster(tmp_path, options=["--partitions", "2"]) as cluster,
        grpc.aio.insecure_channel(f"ipv4:{cluster.endpoints}", options) as channel,
    ):
        writers = Writers(channel)
        for node in cluster.nodes:
            await writers.advance()
            node.signal(signal.SIGTERM)
            assert await asyncio.to_thread(node.wait) == 0
            node.start()
            await wait_until_serving(node)
        await writers.advance()
        await writers.stop()
        assert not writers.errors
        await writers.check_stored_counts(cluster)


async def test_writes_at_a_follower_survive_a_killed_leader_and_apply_once(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as cluster:
        leader = await cluster.leader()
        follower = next(node for node in cluster.nodes if node is not leader)
        async with connect(follower.address) as channel:
            writers = Writers(channel)
            await writers.advance()
            leader.kill()
            await writers.advance()
            await writers.stop()
        assert not writers.errors
        await writers.check_stored_counts(cluster)


# --- The environment ---


async def check_grpc_is_served(
    directory: Path, count: int, after_start: Callable[[], object] = int
) -> None:
    """Use gRPC between nodes, from the SDK and through ``Store``."""
    cluster = Cluster(directory, count, options=["--peer-transport", "grpc"])
    cluster.transport = "grpc"
    try:
        cluster.start()
        await cluster.ready()
        after_start()
        for node in cluster.nodes:
            direct = [("grpc.enable_http_proxy", 0)]
            async with grpc.aio.insecure_channel(node.address, direct) as channel:
                found = await start_call(channel, api.GetRequest(key=b"ready"), wait_for_ready=True)
            assert found.item.value == b"yes"
    finally:
        cluster.end()


@pytest.mark.parametrize("state", ["missing", "deleted", "unwritable", "with a space"])
@pytest.mark.rotated(after=1)
async def test_grpc_needs_no_temporary_directory(
    state: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Even root cannot create files in /proc.
    temporary = Path("/proc") if state == "unwritable" else tmp_path / state
    is_created = state in ("deleted", "with a space")
    if is_created:
        temporary.mkdir()
    monkeypatch.setenv("TMPDIR", str(temporary))
    monkeypatch.setattr(NodeProcess, "fork_server", None)  # it has already chosen a directory
    # rmdir fails unless the node has left the directory empty.
    await check_grpc_is_served(tmp_path, 1, temporary.rmdir if is_created else int)


async def test_grpc_transports_ignore_proxy_variables(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    for name in ("http_proxy", "https_proxy", "grpc_proxy"):
        monkeypatch.setenv(name, f"http://{UNREACHABLE}")
    await check_grpc_is_served(tmp_path, 3)


# --- Relayed watches ---


async def test_watch_on_a_node_without_the_partition_survives_its_sources(tmp_path: Path) -> None:
    options = ["--partitions", "2", "--watch-progress-interval-ms", "100"]
    async with running_cluster(tmp_path, 5, options=options) as cluster, cluster.client() as kv:
        partition, _ = await kv.partitions()
        node = next(one for one in cluster.nodes if one.address not in partition.replicas)
        async with connect(node.address) as channel:
            watch = await start_watch(channel, api.WatchRequest(prefix=b"k"))
            keys: list[bytes] = []
            for source in [one for one in cluster.nodes if one.address in partition.replicas]:
                source.kill()
                keys += [b"k/%s/%d" % (source.name.encode(), number) for number in range(20)]
                await asyncio.gather(*(kv.put(key, "") for key in keys[-20:]))
                changes = await read_changes(watch, 20)
                assert sorted(change.item.key for change in changes) == sorted(keys[-20:])
                source.start()
                await wait_until_serving(source)
            await asyncio.gather(*(kv.put(f"other/{number}", "") for number in range(20)))
            newest = await kv.current_revision(group=partition.group)
            while (message := await watch.read()).resume[partition.group] <= newest:
                assert not message.changes


async def test_busy_watch_advances_the_position_of_a_quiet_relayed_partition(
    tmp_path: Path,
) -> None:
    options = ["--partitions", "2", "--replicas", "1", "--watch-progress-interval-ms", "1000"]
    async with running_cluster(tmp_path, 2, options=options) as cluster, cluster.client() as kv:
        local, relayed = await tags_by_node(cluster)
        group = (await kv.partition_of(relayed)).group
        async with connect(cluster.nodes[0].address) as channel:
            watch = await start_watch(channel, api.WatchRequest(prefix=b"k"))
            await kv.put(b"other" + relayed, "")
            newest = await kv.current_revision(group=group)

            async def has_advanced() -> bool:
                await kv.put(b"k" + local, "")
                return bool((await watch.read()).resume[group] > newest)

            await eventually(has_advanced, "the relayed partition has advanced")


async def test_relayed_watch_continues_when_its_partition_moves_to_the_node(tmp_path: Path) -> None:
    options = ["--partitions", "2", "--replicas", "1", "--watch-progress-interval-ms", "1000"]
    async with running_cluster(tmp_path, 2, options=options) as cluster, cluster.client() as kv:
        _, relayed = await tags_by_node(cluster)
        async with connect(cluster.nodes[0].address) as channel:
            watch = await start_watch(channel, api.WatchRequest(key=relayed))
            await kv.put(relayed, "before")
            await read_changes(watch, 1)
            await kv.drain_member(cluster.nodes[1].name)

            async def has_moved() -> bool:
                return len((await kv.status(cluster.nodes[1].address)).groups) == 1  # the catalog

            await eventually(has_moved, "the second node holds no partition")
            await kv.put(relayed, "after")
            assert [change.item.value for change in await read_changes(watch, 1)] == [b"after"]


async def test_scans_of_an_unavailable_partition_do_not_delay_other_scans(tmp_path: Path) -> None:
    options = ["--partitions", "2", "--replicas", "1"]
    async with running_cluster(tmp_path, 2, options=options) as cluster:
        available, unavailable = await tags_by_node(cluster)
        cluster.nodes[1].kill()
        async with connect(cluster.nodes[0].address) as channel:
            request = api.ScanRequest(prefix=unavailable)
            waiting = [start_call(channel, request) for _ in range(2 * PAGES_PER_NODE)]
            for _ in range(2):
                scan = start_call(channel, api.ScanRequest(prefix=available))
                assert await final_status(scan) == ("OK", None)
            assert not any(call.done() for call in waiting)


async def test_watch_on_a_node_that_is_cut_off_is_relayed_or_ended(tmp_path: Path) -> None:
    network = Network()
    async with (
        cluster_behind(network, tmp_path) as direct,
        connect(direct["n1"]) as healthy,
        connect(direct["n3"]) as cut_off,
    ):
        watch = await start_watch(cut_off, api.WatchRequest(key=b"k"))
        for value in range(1, 6):
            if value == 2:
                network.block(is_peer_stream_of_n3)
            await start_call(healthy, api.IncrementRequest(key=b"k"))
            assert [one.item.value for one in await read_changes(watch, 1)] == [b"%d" % value]

        # The node can still reach itself, but no other node.
        network.block(
            lambda destination, head: (
                is_peer_stream_of_n3(destination, head)
                or (destination != "n3" and b"KV/Watch" in head)
            )
        )
        assert await final_status(watch) == ("UNAVAILABLE", "TOO_STALE")
