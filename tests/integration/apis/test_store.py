"""The ``kvorum.v1.Store`` service, called on any node through plain gRPC without the SDK."""

import asyncio
import contextlib
import itertools
import re
import shlex
import signal
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import grpc
import grpc.aio
import pytest

from kvorum_proto import command_pb2 as wire
from kvorum_proto import store_pb2 as api
from tests.integration.support.grpc_clients import need_grpcurl
from tests.integration.support.node_js import run_script
from tests.integration.support.store_calls import Caller, code_of
from tests.kit.cluster import (
    Cluster,
    eventually,
    free_ports,
    running_cluster,
)

ROOT = Path(__file__).resolve().parents[3]
PAGE = (ROOT / "docs/guide/other-languages.md").read_text(encoding="utf-8")
NODE_JS_EXAMPLE = (ROOT / "docs/examples/store.js").read_text(encoding="utf-8")
COMMAND = re.compile(r"\$ (grpcurl -plaintext .*)\n([^$`]*)")


@contextlib.asynccontextmanager
async def new_cluster(directory: Path, count: int = 3, *options: str) -> AsyncIterator[Cluster]:
    """Yield a cluster that serves requests and has not been written to."""
    async with running_cluster(directory, count, ready=False, options=options) as cluster:
        async with cluster.client() as kv:
            await kv.count()
        yield cluster


# --- The manual ---


async def test_grpcurl_commands_match_the_docs(tmp_path: Path) -> None:
    need_grpcurl()
    commands = COMMAND.findall(PAGE)
    assert len(commands) == PAGE.count("$ grpcurl -plaintext")
    async with new_cluster(tmp_path, 1) as cluster:
        for command, shown in commands:
            arguments = shlex.split(command.replace("127.0.0.1:7400", cluster.endpoints))
            with subprocess.Popen(arguments, stdout=subprocess.PIPE, text=True) as process:
                assert process.stdout is not None
                printed = "".join(itertools.islice(process.stdout, shown.count("\n")))
                process.terminate()  # a watch never ends
            assert printed == shown


async def test_the_example_for_node_js_runs(tmp_path: Path) -> None:
    script = NODE_JS_EXAMPLE
    async with new_cluster(tmp_path) as cluster:
        for number, node in enumerate(cluster.nodes):
            script = script.replace(f"127.0.0.1:{7400 + number}", node.address)
        printed = await asyncio.to_thread(run_script, script, tmp_path, ROOT)
        assert printed.splitlines()[:2] == ["hello", "PUT hello"]


@pytest.mark.slow
async def test_node_js_retry_loop_remembers_an_unknown_outcome(
    cluster: Cluster, tmp_path: Path
) -> None:
    script = NODE_JS_EXAMPLE
    # The second to last attempt goes to a closed port; a node rejects the last one.
    script = script.replace("127.0.0.1:7402", f"127.0.0.1:{free_ports(1)[0]}")
    script = script.replace("127.0.0.1:7401", cluster.nodes[0].address)
    script = script.removesuffix("main();\n") + (
        "const show = (error) => console.log(error.code, error.mayBeApplied);\n"
        'call("put", {}, 1).catch(show).then(() => call("put", {}, 2)).catch(show);\n'
    )
    printed = await asyncio.to_thread(run_script, script, tmp_path, ROOT)
    assert printed.splitlines() == ["3 false", "3 true"]


# --- Calls on any node ---


async def test_every_node_accepts_every_call(cluster: Cluster) -> None:
    for number, node in enumerate(cluster.nodes, 1):
        async with Caller(node) as caller:
            key = b"{store}/%d" % number
            written = await caller.unary(api.PutRequest(key=key, value=b"1"), wire.PutResult)
            found = await caller.unary(api.GetRequest(key=key), wire.GetResult)
            assert (found.item.value, found.item.mod_revision) == (b"1", written.revision)
            added = await caller.unary(api.IncrementRequest(key=key, by=4), wire.IncrementResult)
            assert added.value == 5
            swap = api.CompareAndSetRequest(key=key, value=b"6", expected_value=b"4")
            refused = await caller.unary(swap, api.CompareAndSetResult)
            assert (refused.succeeded, refused.current.value) == (False, b"5")
            swap.expected_revision = refused.current.mod_revision
            assert (await caller.unary(swap, api.CompareAndSetResult)).succeeded
            scan = caller.stream(api.ScanRequest(prefix=b"{store}/", keys_only=True), api.Items)
            keys = [item.key async for message in scan for item in message.items]
            assert keys == [b"{store}/%d" % one for one in range(1, number + 1)]
    txn = api.TxnRequest(
        compares=[wire.Compare(key=b"{store}/1", value=b"6")],
        success=[wire.Operation(delete=wire.Delete(key=b"{store}/%d" % one)) for one in (1, 2)],
    )
    async with Caller(cluster.nodes[0]) as caller:
        assert (await caller.unary(txn, wire.TxnResult)).succeeded
        deleted = await caller.unary(api.DeleteRequest(key=b"{store}/1"), wire.DeleteResult)
        assert not deleted.deleted


async def test_a_lease_is_granted_kept_and_revoked(cluster: Cluster) -> None:
    async with Caller(cluster.nodes[1]) as caller:
        grant = api.LeaseGrantRequest(ttl_ms=60_000)
        lease = (await caller.unary(grant, wire.LeaseGrantResult)).lease
        await caller.unary(api.PutRequest(key=b"mine", lease=lease), wire.PutResult)
        alive = await caller.unary(api.LeaseKeepAliveRequest(lease=lease), api.LeaseKeepAliveReply)
        assert alive.ttl_ms == 60_000
        info = await caller.unary(api.LeaseInfoRequest(lease=lease), wire.LeaseInfo)
        assert (info.keys, info.ttl_ms) == (1, 60_000)
        ended = await caller.unary(api.LeaseRevokeRequest(lease=lease), api.LeaseRevokeReply)
        assert ended.deleted == 1
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await caller.unary(api.LeaseInfoRequest(lease=lease), wire.LeaseInfo)
        assert refused.value.code() is grpc.StatusCode.NOT_FOUND


async def test_large_scan_is_split_below_the_grpc_message_limit(cluster: Cluster) -> None:
    async with Caller(cluster.nodes[0]) as caller:
        for number in range(6):
            large = api.PutRequest(key=b"large/%d" % number, value=b"v" * 1_000_000)
            await caller.unary(large, wire.PutResult)
        found = caller.stream(api.ScanRequest(), api.Items)
        sizes = [message.ByteSize() async for message in found]
        assert sum(sizes) > 6_000_000
        assert max(sizes) < 4 << 20


@pytest.mark.slow
async def test_burst_of_calls_is_served_or_rejected_as_busy(cluster: Cluster) -> None:
    """gRPC queues only a limited number of unserved calls and silently cancels the rest."""
    async with Caller(cluster.nodes[0]) as caller:
        calls = [caller.unary(api.GetRequest(key=b"k"), wire.GetResult, 100) for _ in range(4000)]
        responses = await asyncio.gather(*calls, return_exceptions=True)
        errors = [one for one in responses if isinstance(one, grpc.aio.AioRpcError)]
        assert {code_of(error) for error in errors} <= {"BUSY"}
        assert len(errors) < len(responses)


async def test_watch_resumed_on_another_node_delivers_missed_changes(cluster: Cluster) -> None:
    first, second, _ = cluster.nodes
    async with Caller(first) as first_caller, Caller(second) as second_caller:
        await first_caller.unary(api.PutRequest(key=b"w/0", value=b"present"), wire.PutResult)
        watch = first_caller.stream(api.WatchRequest(prefix=b"w/", present=True), api.Changes)
        received: list[bytes] = []
        resume: dict[int, int] = {}
        async for message in watch:
            received += [change.item.value for change in message.changes]
            resume = dict(message.resume)
            if resume:
                break
        watch.cancel()
        assert received == [b"present"]
        await second_caller.unary(api.PutRequest(key=b"w/1", value=b"missed"), wire.PutResult)
        await second_caller.unary(api.DeleteRequest(key=b"w/0"), wire.DeleteResult)
        changes: list[api.Change] = []
        async for message in second_caller.stream(
            api.WatchRequest(prefix=b"w/", resume=resume, previous=True), api.Changes
        ):
            changes += message.changes
            if len(changes) == 2:
                break
        assert [change.kind for change in changes] == [api.Change.PUT, api.Change.DELETE]
        assert changes[1].previous.value == b"present"


# --- Node failures ---


async def test_request_id_is_applied_once_through_any_node(tmp_path: Path) -> None:
    """This must hold across a leader crash and a restart of all nodes."""
    async with new_cluster(tmp_path, 3, "--partitions", "2") as cluster:
        visits = [api.IncrementRequest(key=b"n", request_id=f"visit {n}") for n in range(3)]

        async def call_every_node(visit: api.IncrementRequest) -> list[int]:
            responses = []
            for node in cluster.nodes:
                if node.running:
                    async with Caller(node) as caller:
                        responses.append((await caller.unary(visit, wire.IncrementResult)).value)
            return responses

        assert await call_every_node(visits[0]) == [1, 1, 1]
        (await cluster.leader()).kill()
        assert await call_every_node(visits[0]) == [1, 1]
        assert await call_every_node(visits[1]) == [2, 2]
        for node in cluster.nodes:
            node.end()
        cluster.start()
        assert [await call_every_node(visit) for visit in visits] == [[1] * 3, [2] * 3, [3] * 3]
        async with Caller(cluster.nodes[0]) as caller:
            other = api.IncrementRequest(key=b"n", by=2, request_id="visit 0")
            with pytest.raises(grpc.aio.AioRpcError) as refused:
                await caller.unary(other, wire.IncrementResult)
            assert code_of(refused.value) == "REQUEST_ID_REUSED"


async def test_node_without_a_leader_reports_it_before_the_deadline(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as cluster:
        last, *others = cluster.nodes
        async with Caller(last) as caller:
            await caller.unary(api.PutRequest(key=b"k", value=b"v"), wire.PutResult)
            watch = caller.stream(api.WatchRequest(key=b"k"), api.Changes)
            first_message = await watch.read()
            assert isinstance(first_message, api.Changes)
            assert first_message.resume
            for node in others:
                node.kill()

            async def knows_no_leader() -> bool:
                status = await cluster.status(last)
                return status is not None and not any(group.leader for group in status.groups)

            await eventually(knows_no_leader, "the last node has stepped down")
            for request, response_type in (
                (api.GetRequest(key=b"k"), wire.GetResult),
                (api.DeleteRequest(key=b"k"), wire.DeleteResult),
            ):
                with pytest.raises(grpc.aio.AioRpcError, match="no leader") as refused:
                    await caller.unary(request, response_type, timeout=5)
                # The node keeps retrying, and the last attempt may be in flight at the deadline.
                assert refused.value.code() in (
                    grpc.StatusCode.UNAVAILABLE,
                    grpc.StatusCode.DEADLINE_EXCEEDED,
                )
            stale = api.GetRequest(key=b"k", max_staleness_ms=0)
            assert (await caller.unary(stale, wire.GetResult)).item.value == b"v"
            last.signal(signal.SIGTERM)
            with contextlib.suppress(grpc.aio.AioRpcError):
                while True:
                    assert not (await watch.read()).changes
            assert await watch.code() is grpc.StatusCode.UNAVAILABLE
            assert last.wait() == 0
        assert "Traceback" not in last.log
