"""Tests for the client side of a backup, against misbehaving nodes."""

import asyncio
import contextlib
import io
from collections.abc import Callable, Sequence

import pytest

from kvorum import AsyncClient, Busy, KvorumError, Unavailable, WrongGroup
from kvorum._cluster.backup import _Backup, _Opened
from kvorum_proto.backup_pb2 import BackupGroup, BackupHeader
from kvorum_proto.cluster_pb2 import BackupChunk, BackupRequest, BackupStart
from kvorum_proto.command_pb2 import BUSY, WRONG_GROUP, Error
from kvorum_proto.wire.backup_file import checksum_of, encode_item, encode_lease, verify_backup
from kvorum_server.transport.context import ServicerContext
from tests.unit.server.transport.listener_setup import listening

ITEMS = encode_item(b"k", b"v", 2, 2, 1, 0)
START = BackupChunk(
    start=BackupStart(
        header=BackupHeader(cluster_id=b"c" * 16, partitions=1),
        group=BackupGroup(group=1, revision=2),
    )
)
LEASES = encode_lease(5, 1000, False, False)
LEASES_PART = BackupChunk(leases=LEASES, count=1, checksum=checksum_of(LEASES))
PART = BackupChunk(items=ITEMS, count=1, checksum=checksum_of(ITEMS))
END = BackupChunk(last=True)


class RogueNode:
    """A node that sends fixed messages for every backup, then ends the stream or hangs."""

    def __init__(self, messages: Sequence[bytes], *, silent: bool = False) -> None:
        self.requests: list[BackupRequest] = []
        self._messages = messages
        self._silent = silent

    async def backup(self, context: ServicerContext) -> None:
        """Handle ``Cluster.Backup``."""
        request = await context.read()
        assert isinstance(request, bytes)
        self.requests.append(BackupRequest.FromString(request))
        for message in self._messages:
            await context.write(message)
        if self._silent:
            await asyncio.Event().wait()


async def save(
    node: RogueNode,
    progress: Callable[[int, int], None] | None = None,
    timeout_seconds: float = 30.0,
) -> bytes:
    """Back up one group from `node` and return the file's contents."""

    file = io.BytesIO()
    async with listening({"Cluster/Backup": node.backup}) as address, AsyncClient(address) as kv:
        saving = _Backup(kv._caller, file, "", (), progress, None)
        saving._step_seconds = timeout_seconds
        async with contextlib.AsyncExitStack() as stack:
            opened = await saving._open(1, 7, address, stack)
            saving._begin(opened.start.header)
            await saving._copy(opened)
        saving._writer.finish()
        return file.getvalue()


def encoded(*chunks: BackupChunk) -> list[bytes]:
    return [chunk.SerializeToString() for chunk in chunks]


async def test_received_chunks_are_written_as_backup_file() -> None:
    seen: list[tuple[int, int]] = []
    node = RogueNode(encoded(START, LEASES_PART, PART, END))
    data = await save(node, lambda items, size_bytes: seen.append((items, size_bytes)))
    contents = verify_backup(io.BytesIO(data), "test")
    ((_, count),) = contents.groups
    assert (count.leases, count.items) == (1, 1)
    assert contents.header.created_ms
    assert [items for items, _ in seen] == [0, 1]
    assert node.requests == [BackupRequest(group=1, revision_min=7, can_confirm=True)]


@pytest.mark.parametrize(
    ("messages", "error", "message"),
    [
        (encoded(BackupChunk(error=Error(code=BUSY, message="enough"))), Busy, "enough"),
        (encoded(BackupChunk(error=Error(code=WRONG_GROUP))), WrongGroup, "error code"),
        ([], Unavailable, "ended the backup too early; start it again"),
        (encoded(START, PART), Unavailable, "ended the backup too early"),
        ([b"\xff"], Unavailable, "invalid backup chunk; start it again"),
        (
            encoded(START, BackupChunk(items=ITEMS[:-1] + b"w", count=1, checksum=PART.checksum)),
            Unavailable,
            "was corrupted in transit",
        ),
    ],
    ids=["busy", "wrong group", "nothing", "no end", "garbage", "changed"],
)
async def test_failed_or_invalid_backup_stream_raises(
    messages: list[bytes], error: type[KvorumError], message: str
) -> None:
    with pytest.raises(error, match=message):
        await save(RogueNode(messages))


async def test_failed_confirmation_is_logged_and_does_not_fail_the_backup(
    caplog: pytest.LogCaptureFixture,
) -> None:
    node = RogueNode([])
    async with listening({"Cluster/Backup": node.backup}) as address, AsyncClient(address) as kv:
        saving = _Backup(kv._caller, io.BytesIO(), "", (), None, None)
        await saving._confirm(_Opened(address, aiter(asyncio.StreamReader()), START.start))
    assert node.requests == [BackupRequest(group=1, confirmation=True)]
    assert f"{address} did not record its time" in caplog.text


async def test_backup_from_silent_node_times_out() -> None:
    with pytest.raises(Unavailable, match=r"sent nothing for 0\.2 seconds; start the backup"):
        await save(RogueNode(encoded(START), silent=True), timeout_seconds=0.2)
