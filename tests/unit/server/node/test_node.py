"""Startup, status and shutdown of an in-process node."""

import asyncio
import dataclasses
import json
import os
from collections.abc import Iterator
from pathlib import Path

import pytest
import structlog

from kvorum_proto.kv_pb2 import ServerHello
from kvorum_server.config.errors import ConfigError
from kvorum_server.config.options import Config
from kvorum_server.events import Flushed, Proposed, Received
from kvorum_server.node import logs
from kvorum_server.node.node import Node
from kvorum_server.node.status import node_status, resident_bytes
from kvorum_server.node.worker import Readers, Worker
from kvorum_server.storage.errors import DirectoryInUse, DiskFailure
from kvorum_server.storage.filedisk import LocalFile
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS
from tests.unit.server.multigroup.manager_setup import GROUP, encoded, put
from tests.unit.server.node.node_setup import config_of, running


@pytest.fixture(autouse=True)
def _logging_as_before() -> Iterator[None]:
    yield
    structlog.reset_defaults()


async def test_single_node_bootstraps_and_reports_status(tmp_path: Path) -> None:
    hellos: list[ServerHello] = []

    async def scenario(node: Node) -> None:
        status = node_status(node)
        hello = node.core.hello()
        hellos.append(hello)
        assert (status.name, status.identity) == ("n1", node.core.manager.identity)
        assert {group.group: group.role for group in status.groups} == {0: "leader", 1: "leader"}
        assert [(member.name, member.connected) for member in status.members] == [("n1", True)]
        assert status.disk_bytes > 0
        assert status.disk_free_bytes > 0
        assert status.resident_bytes == pytest.approx(resident_bytes(), rel=0.5)
        assert not status.alarms
        assert status.table == hello.table
        assert [partition.leader for partition in hello.table.partitions] == [node.config.listen]
        assert list(hello.addresses) == [node.config.listen]

    config = config_of(tmp_path)
    assert await running(config, scenario) == 0
    assert await running(config, scenario) == 0
    before, after = hellos
    assert before.cluster_id == after.cluster_id
    assert before.member == after.member


def break_disk(node: Node) -> None:
    """Make all later log writes and syncs fail, including any in flight."""
    file = node.core.wal._segments[-1].file
    assert isinstance(file, LocalFile)
    reader, writer = os.pipe()
    os.dup2(reader, file._descriptor)
    os.close(reader)
    os.close(writer)


async def test_disk_failure_stops_node_with_error(tmp_path: Path) -> None:
    async def scenario(node: Node) -> None:
        break_disk(node)
        node.core.post(Proposed(1, GROUP, (1,), encoded(put(b"k"))))
        await asyncio.wait([node._stopped])
        node.core.post(Flushed(99))  # events are ignored after the stop

    with pytest.raises(DiskFailure, match="the node stops"):
        await running(config_of(tmp_path), scenario)


async def test_disk_failure_on_idle_node_is_detected(tmp_path: Path) -> None:
    """No client writes anything. The node notices the failure when it records in its write-ahead
    log how much of that log is durable, which it does even while idle.
    """

    async def scenario(node: Node) -> None:
        break_disk(node)
        await asyncio.wait([node._stopped])

    config = dataclasses.replace(config_of(tmp_path), claim_idle_ms=1500)
    with pytest.raises(DiskFailure, match="the node stops"):
        await running(config, scenario)


@pytest.mark.parametrize("log_format", ["json", "console"])
async def test_internal_error_stops_node_with_traceback(
    log_format: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async def scenario(node: Node) -> None:
        node.core.post(Flushed(99))
        await node._stopped

    config = config_of(tmp_path, log_format=log_format)
    logs.configure(config)
    assert await running(config, scenario) == 1
    output = capsys.readouterr().err
    assert len([line for line in output.splitlines() if "failed" in line]) == 1
    assert "only one flush may run at a time" in output
    assert "Traceback" in output
    if log_format == "json":
        assert all(json.loads(line)["node"] == "n1" for line in output.splitlines())


async def test_internal_error_between_turns_stops_node(tmp_path: Path) -> None:
    async def scenario(node: Node) -> None:
        node.core.post(Received(7, (None,)))  # type: ignore[arg-type]
        await asyncio.wait([node._stopped], timeout=WAIT_TIMEOUT_SECONDS)

    assert await running(config_of(tmp_path), scenario) == 1


async def test_rejection_by_peers_stops_node_with_reason(tmp_path: Path) -> None:
    async def scenario(node: Node) -> None:
        node.expelled("bring the node back")
        node.expelled("said once is enough")

    with pytest.raises(ConfigError, match="bring the node back"):
        await running(config_of(tmp_path), scenario)


async def test_failed_start_releases_data_directory(tmp_path: Path) -> None:
    config = config_of(tmp_path)

    async def scenario(_: Node) -> None:
        with pytest.raises(DirectoryInUse):
            await Node(config).run()

    assert await running(config, scenario) == 0
    other = config_of(tmp_path, name="n2", initial_cluster=config.initial_cluster)
    with pytest.raises(ConfigError, match="is the data directory of 'n1'"):
        await Node(other).run()
    assert await running(config, scenario) == 0


async def test_worker_runs_calls_in_order_until_first_exception() -> None:
    failures: list[BaseException] = []
    done: list[str] = []
    failed = asyncio.Event()

    def fail(error: BaseException) -> None:
        failures.append(error)
        failed.set()

    worker = Worker("test", fail)
    worker.submit(lambda: done.append("call"), lambda: done.append("done"))
    worker.submit(lambda: done.remove("absent"), lambda: done.append("never"))
    worker.submit(lambda: done.append("never"), lambda: done.append("never"))
    await failed.wait()
    worker.stop()
    assert done == ["call", "done"]
    assert [type(error) for error in failures] == [ValueError]


@pytest.mark.parametrize("log_format", ["json", "console"])
def test_log_format_and_level_are_applied(
    log_format: str, capsys: pytest.CaptureFixture[str]
) -> None:
    logs.configure(Config(log_format=log_format, log_level="warning"))
    log = structlog.get_logger()
    log.info("too quiet")
    log.warning("disk full", node="n1")
    (line,) = capsys.readouterr().err.splitlines()
    assert "disk full" in line
    assert (line[0] == "{") == (log_format == "json")


async def test_readers_return_rows_in_the_order_of_the_keys() -> None:
    keys = [b"%d" % number for number in range(150)]
    done = asyncio.get_running_loop().create_future()
    readers = Readers(lambda part: [key + b"!" for key in part], done.set_exception)
    readers.read(keys, done.set_result)
    assert await done == [key + b"!" for key in keys]
    readers.stop()
