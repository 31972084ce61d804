"""The backup service: streamed contents, rejections, waiting and cleanup."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from kvorum_proto.backup_pb2 import BackupHeader
from kvorum_proto.cluster_pb2 import BackupChunk, BackupRequest
from kvorum_proto.command_pb2 import (
    BUSY,
    UNAVAILABLE,
    WRONG_GROUP,
    DeleteRange,
    LeaseGrant,
    Submission,
)
from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_proto.wire.backup_file import ItemsBlock, LeasesBlock, checksum_of
from kvorum_server.api.native import backup_service
from kvorum_server.api.native.backup_service import BackupService
from kvorum_server.config.options import Config
from kvorum_server.kv.versions.group_view import GroupView
from kvorum_server.storage.errors import EngineDamage
from kvorum_server.transport.context import ServicerContext
from kvorum_server.transport.status import Status
from tests.unit.client.client_calls_setup import Aborted, Context
from tests.unit.server.kv.kv_harness import SPACE, Harness

HEADER = BackupHeader(cluster_id=b"c" * 16, partitions=1, level=FEATURE_LEVEL)
CONFIG = Config(backup_slice_rows=3, tick_ms=1, snapshot_timeout_ticks=60_000)
SHORT_TIMEOUT = Config(backup_slice_rows=3, tick_ms=1, snapshot_timeout_ticks=50)


class Node:
    """A backup service for one group, whose rows the test writes."""

    def __init__(self, config: Config = CONFIG) -> None:
        self.group = Harness()
        self.header: BackupHeader | None = HEADER
        self.failures: list[BaseException] = []
        self.views: list[GroupView] = []
        self.completed: list[int] = []
        self.backups = BackupService(
            config=config,
            header=lambda: self.header,
            view=self.view,
            complete=self.completed.append,
            fail=self.failures.append,
        )

    def view(self, group: int) -> GroupView | None:
        if group != 1:
            return None
        self.views.append(GroupView(1, SPACE, self.group.engine.snapshot()))
        return self.views[-1]

    def fill(self, count: int) -> None:
        for number in range(count):
            self.group.put(b"k%03d" % number, b"v%d" % number)

    def serve(self, context: Context, revision_min: int = 0, group: int = 1) -> Awaitable[None]:
        request = BackupRequest(group=group, revision_min=revision_min, can_confirm=True)
        return self.backups.serve(request.SerializeToString(), checked(context))


def checked(context: ServicerContext) -> ServicerContext:
    return context


def chunks(context: Context) -> list[BackupChunk]:
    return list(map(BackupChunk.FromString, context.written))


async def request_backup(node: Node, revision_min: int = 0, group: int = 1) -> list[BackupChunk]:
    context = Context()
    await node.serve(context, revision_min, group)
    return chunks(context)


async def until(condition: Callable[[], bool]) -> None:
    while not condition():
        await asyncio.sleep(0)


async def test_stream_has_header_item_chunks_and_end_marker() -> None:
    node = Node()
    node.fill(7)
    start, *parts, end = await request_backup(node)
    assert start.start.header == HEADER
    assert (start.start.group.group, start.start.group.revision) == (1, 8)
    assert [part.count for part in parts] == [3, 3, 1]
    assert end == BackupChunk(last=True)
    for part in parts:
        assert part.checksum == checksum_of(part.items)
    items = [item for part in parts for item in ItemsBlock("", 0, part.count, part.items).items()]
    assert [(item.key, item.value) for item in items] == [
        (b"k%03d" % number, b"v%d" % number) for number in range(7)
    ]


async def test_backup_is_not_complete_before_its_confirmation() -> None:
    node = Node()
    assert (await request_backup(node))[0].start.awaits_confirmation
    assert node.completed == []


@pytest.mark.parametrize(("group", "completed"), [(1, [1]), (0, []), (2, [])])
async def test_confirmation_completes_only_existing_partitions(
    group: int, completed: list[int]
) -> None:
    node, context = Node(), Context()
    request = BackupRequest(group=group, confirmation=True)
    await node.backups.serve(request.SerializeToString(), checked(context))
    assert chunks(context) == [BackupChunk(last=True)]
    assert node.completed == completed


async def test_writes_during_backup_are_excluded() -> None:
    node, context = Node(), Context()
    node.fill(4)
    context.takes_replies.clear()
    serving = asyncio.ensure_future(node.serve(context))
    await until(lambda: bool(node.views))
    node.fill(9)
    context.takes_replies.set()
    await serving
    start, *parts, _ = chunks(context)
    assert start.start.group.revision == 5
    assert sum(part.count for part in parts) == 4


async def test_lagging_node_waits_for_minimum_revision() -> None:
    node, context = Node(), Context()
    node.fill(1)
    serving = asyncio.ensure_future(node.serve(context, revision_min=5))
    await until(lambda: len(node.views) > 1)
    assert not context.written
    node.fill(3)
    await serving
    start, part, _ = chunks(context)
    assert start.start.group.revision == 5
    assert part.count == 3


async def test_node_that_stays_behind_returns_unavailable() -> None:
    node = Node(SHORT_TIMEOUT)
    node.fill(1)
    (rejection,) = await request_backup(node, revision_min=9)
    assert rejection.error.code == UNAVAILABLE
    assert "is at revision 2 and has not reached revision 9" in rejection.error.message


async def test_absent_group_and_missing_cluster_are_rejected() -> None:
    node = Node()
    (rejection,) = await request_backup(node, group=7)
    assert rejection.error.code == WRONG_GROUP
    node.header = None
    (rejection,) = await request_backup(node)
    assert rejection.error.code == UNAVAILABLE


async def test_backups_over_limit_return_busy() -> None:
    node = Node(Config(backup_streams_max=1))
    node.fill(3)
    first, second, third = Context(), Context(), Context()
    first.takes_replies.clear()
    serving = asyncio.ensure_future(node.serve(first))
    await until(lambda: bool(node.views))
    await node.serve(second)
    (rejection,) = chunks(second)
    assert rejection.error.code == BUSY
    assert rejection.error.retry_after_ms
    first.takes_replies.set()
    await serving
    await node.serve(third)
    assert chunks(third)[-1].last


async def test_stalled_client_is_aborted_and_view_is_closed(monkeypatch) -> None:
    monkeypatch.setattr(backup_service, "UNREAD_SECONDS_MAX", 0.05)
    node, context = Node(SHORT_TIMEOUT), Context()
    node.fill(3)

    context.takes_replies.clear()
    with pytest.raises(Aborted, match="read nothing") as aborted:
        await node.serve(context)
    assert aborted.value.code is Status.RESOURCE_EXHAUSTED
    assert_closed(node.views[-1])
    assert (await request_backup(node))[-1].last


async def test_client_disconnect_closes_view() -> None:
    node, context = Node(), Context()
    node.fill(3)
    context.fails_to_write = True
    await node.serve(context)
    assert_closed(node.views[-1])
    assert not node.failures


async def test_cancelled_call_closes_view() -> None:
    node, context = Node(), Context()
    node.fill(3)
    context.takes_replies.clear()
    serving = asyncio.ensure_future(node.serve(context))
    await until(lambda: bool(node.views))
    serving.cancel()
    await asyncio.wait([serving])
    assert serving.cancelled()
    assert_closed(node.views[-1])


async def test_unreadable_rows_stop_node() -> None:
    node = Node()

    def broken(group: int) -> GroupView:
        raise EngineDamage("read", "/data", "rotten")

    node.backups = BackupService(
        config=CONFIG,
        header=lambda: HEADER,
        view=broken,
        complete=lambda group: None,
        fail=node.failures.append,
    )
    await node.serve(Context())
    assert [type(failure) for failure in node.failures] == [EngineDamage]


async def test_malformed_request_is_rejected() -> None:
    with pytest.raises(Aborted, match="not a valid BackupRequest") as aborted:
        await Node().backups.serve(b"\xff", checked(Context()))
    assert aborted.value.code is Status.INVALID_ARGUMENT


def assert_closed(view: GroupView) -> None:
    with pytest.raises(AssertionError, match="closed"):
        next(view.items())


async def test_backup_has_lease_owners() -> None:
    node = Node()
    node.group.level = FEATURE_LEVEL
    node.group.do(Submission(principal=7, lease_grant=LeaseGrant(lease=5, ttl_ms=1000)))
    payload = (await request_backup(node))[1].leases
    assert len(payload) == 26
    assert LeasesBlock("test", 0, 1, payload).leases()[0].owner == 7


async def test_other_tasks_run_between_chunks_if_the_client_never_blocks() -> None:
    node, context = Node(), Context()
    node.fill(7)
    backup = asyncio.ensure_future(node.serve(context))
    seen: set[int] = set()
    while not backup.done():
        seen.add(len(context.written))
        await asyncio.sleep(0)
    assert len(context.written) == 5
    assert seen >= {1, 2, 3, 4}


async def test_backup_waits_for_a_sweep_beyond_its_timeout() -> None:
    node, context = Node(SHORT_TIMEOUT), Context()
    group = node.group = Harness(Config(range_keys_max=2))
    group.level, group.wall_us = 6, 10**15
    node.fill(7)
    command = Submission(delete_range=DeleteRange(key=b"k000", range_end=b"k006", atomic=True))
    group.machine.apply(group.entry(command), [command])
    group.overlay.flush()
    serving = asyncio.ensure_future(node.serve(context))
    await until(lambda: len(node.views) > 60 or serving.done())
    assert not context.written
    group.finish()
    await serving
    assert sum(chunk.count for chunk in chunks(context)) == 1
