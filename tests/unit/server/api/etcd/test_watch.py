"""etcd's Watch service on one node."""

import asyncio

import grpc.aio
import pytest

from kvorum_proto import etcd_pb2 as pb
from kvorum_server.api.backend import statuses
from kvorum_server.api.etcd.watch import DUPLICATE_ID, EMPTY_RANGE
from kvorum_server.api.etcd.watch_progress import NO_WATCH
from kvorum_server.api.etcd.watcher import Buffers
from kvorum_server.config.options import Config
from tests.kit.cluster import eventually
from tests.kit.etcd_stub import UNLIMITED, EtcdStub
from tests.kit.etcd_watch import ALL_KEYS, WatchClient, changes_of
from tests.kit.local_etcd_api import failure, serving

LARGE_VALUE = b"x" * 300_000
KEYS = [b"k%d" % number for number in range(10)]


async def delete_large_values(served) -> int:
    """Put large values, delete them all with one request, and return the revision of the deletion.

    With their previous values, the delete events are too large for one batch of watch events.
    """
    for key in KEYS:
        await served.kv.put(key, LARGE_VALUE)
    request = pb.DeleteRangeRequest(key=b"k", range_end=b"l")
    return (await served.etcd.DeleteRange(request)).header.revision


async def test_watches_of_one_stream_have_their_own_ids_and_options(tmp_path):
    async with serving(tmp_path) as served:
        client, before = WatchClient(served.etcd), (await served.kv.put("a", "0")).revision
        filters = pb.WatchCreateRequest
        await client.request_watch(key=b"a", prev_kv=True)
        await client.request_watch(key=b"a", filters=[filters.NOPUT], watch_id=1)
        await client.request_watch(key=b"", range_end=b"b", filters=[filters.NODELETE])
        await client.request_watch(key=b"other")
        created = [await client.read() for _ in range(4)]
        assert [(one.watch_id, one.created, one.header.revision) for one in created] == [
            (watch_id, True, before) for watch_id in range(4)
        ]
        await served.kv.put("a", "1")
        await served.kv.delete("a")
        responses, revision = await client.until_progress()
        events = {watch_id: [] for watch_id in range(4)}
        for response in responses:
            events[response.watch_id] += response.events
        old = pb.KeyValue(key=b"a", value=b"0", create_revision=2, mod_revision=2, version=1)
        new = pb.KeyValue(key=b"a", value=b"1", create_revision=2, mod_revision=3, version=2)
        deletion = {"type": pb.Event.DELETE, "kv": pb.KeyValue(key=b"a", mod_revision=4)}
        assert events == {
            0: [pb.Event(kv=new, prev_kv=old), pb.Event(**deletion, prev_kv=new)],
            1: [pb.Event(**deletion)],
            2: [pb.Event(kv=new)],
            3: [],
        }
        assert revision == 4


async def test_cancel_ends_one_watch_and_releases_its_slot(tmp_path):
    async with serving(tmp_path, client_watches_max=2) as served:
        client = WatchClient(served.etcd)
        await client.create(key=b"a")
        await client.create(key=b"a")
        rejected = await client.create(key=b"a")
        assert (rejected.canceled, rejected.watch_id) == (True, NO_WATCH)
        assert "client_watches_max" in rejected.cancel_reason
        await client.cancel(99)
        await client.cancel(0)
        canceled = await client.read()
        assert (canceled.watch_id, canceled.canceled, canceled.cancel_reason) == (0, True, "")
        assert (await client.create(key=b"a")).watch_id == 2
        await served.kv.put("a", "")
        responses, _ = await client.until_progress()
        assert sorted(one.watch_id for one in responses) == [1, 2]
        client.call.cancel()

        async def has_no_watches():
            return served.node.core.manager.watches == 0

        await eventually(has_no_watches, "the watches end with their stream")


async def test_new_watches_wait_for_their_share_of_the_calls_in_flight(tmp_path):
    async with serving(tmp_path, pending_commands_max=4) as served:
        client = WatchClient(served.etcd)
        for _ in range(20):
            await client.request_watch(key=b"a")
        responses = [await client.read() for _ in range(20)]
        assert [(one.watch_id, one.canceled) for one in responses] == [
            (watch_id, False) for watch_id in range(20)
        ]


async def test_invalid_watch_is_rejected_and_the_stream_continues(tmp_path):
    async with serving(tmp_path) as served:
        client = WatchClient(served.etcd)
        await client.create(key=b"a", watch_id=7)
        for fields, reason in (
            ({"key": b"a", "watch_id": 7}, DUPLICATE_ID.message),
            ({"key": b"b", "range_end": b"a"}, EMPTY_RANGE.message),
            ({"key": b"a", "start_revision": -1}, statuses.COMPACTED.message),
            ({"key": b"\0a"}, "reserved"),
            ({"key": b"\0a", "range_end": b"\0b"}, "reserved"),
            ({"key": b"a" * 9000}, "key_bytes_max"),
            ({"key": b"a" * 90_000}, "key_bytes_max"),
        ):
            response = await client.create(**fields)
            assert (response.canceled, response.watch_id) == (True, NO_WATCH)
            assert reason in response.cancel_reason
        await client.call.write(pb.WatchRequest())
        await client.call.done_writing()
        revision = (await served.kv.put("a", "")).revision
        assert changes_of(await client.read()) == [(revision, b"a")]


@pytest.mark.parametrize("fragment", [False, True])
async def test_revision_is_split_only_into_requested_fragments(tmp_path, fragment):
    async with serving(tmp_path) as served:
        revision, client = await delete_large_values(served), WatchClient(served.etcd)
        await served.kv.put("k-last", "")
        await client.create(**ALL_KEYS, start_revision=revision, prev_kv=True, fragment=fragment)
        responses = [await client.read()]
        while responses[-1].fragment:
            responses.append(await client.read())
        changes = [change for response in responses for change in changes_of(response)]
        assert changes[: len(KEYS)] == [(revision, key) for key in KEYS]
        assert (len(responses) > 1) == fragment
        if fragment:
            assert max(one.ByteSize() for one in responses) <= served.node.config.value_bytes_max


async def test_progress_follows_all_events_of_a_watch_that_catches_up(tmp_path):
    async with serving(tmp_path) as served:
        revision, client = await delete_large_values(served), WatchClient(served.etcd)
        await client.create(key=b"idle")
        await client.create(**ALL_KEYS, start_revision=1)
        responses, reported = await client.until_progress()
        assert (sum(len(one.events) for one in responses), reported) == (2 * len(KEYS), revision)


async def test_progress_neither_overtakes_nor_lags_during_writes(tmp_path):
    async with serving(tmp_path) as served:
        client, last = WatchClient(served.etcd), 1
        await client.create(key=b"idle")
        await client.create(key=b"busy")

        async def write():
            while True:
                await served.kv.put("busy", "")

        writers = [asyncio.create_task(write()) for _ in range(4)]
        for _ in range(50):
            responses, revision = await client.until_progress()
            revisions = [one for response in responses for one, _ in changes_of(response)]
            assert revisions == list(range(last + 1, revision + 1))
            last = revision
        for writer in writers:
            writer.cancel()
        assert last > 1


async def test_progress_waits_for_a_watch_that_starts_in_the_future(tmp_path):
    async with serving(tmp_path) as served:
        client = WatchClient(served.etcd)
        await client.create(key=b"a", start_revision=4)
        await client.request_progress()
        await client.create(key=b"b")
        for _ in range(2):
            await served.kv.put("a", "")
        response = await client.read()
        assert (response.watch_id, response.header.revision) == (NO_WATCH, 3)


async def test_only_watches_with_progress_notify_get_notifications(tmp_path):
    async with serving(tmp_path, watch_progress_interval_ms=20) as served:
        client = WatchClient(served.etcd)
        await client.create(key=b"a")
        await client.create(key=b"a", progress_notify=True)
        revision = (await served.kv.put("other", "")).revision
        for _ in range(3):
            while (response := await client.read()).header.revision < revision:
                assert response.watch_id == 1
            assert (response.watch_id, response.header.revision) == (1, revision)
            assert not response.events


async def test_watch_from_the_compacted_revision_gets_its_events(tmp_path):
    async with serving(tmp_path) as served:
        revision, client = await delete_large_values(served), WatchClient(served.etcd)
        await served.kv.compact(revision)
        await client.create(**ALL_KEYS, start_revision=revision - 1)
        canceled = await client.read()
        assert (canceled.canceled, canceled.compact_revision) == (True, revision)
        assert not canceled.events
        await client.create(**ALL_KEYS, start_revision=revision, prev_kv=True)
        assert list((await client.read()).events) == [
            pb.Event(type=pb.Event.DELETE, kv={"key": key, "mod_revision": revision})
            for key in KEYS
        ]


async def test_watch_from_the_revision_of_an_idle_store_survives_compaction_by_age(tmp_path):
    async with serving(tmp_path, history_age_ms=50, undo_age_ms=50) as served:
        revision, client = (await served.kv.put("a", "")).revision, WatchClient(served.etcd)

        async def is_compacted():
            machine = served.node.core.manager.replicas[1].machine
            return machine.status().compacted_revision == revision

        await eventually(is_compacted, "the current revision is compacted")
        await client.create(key=b"a", start_revision=revision)
        assert changes_of(await client.read()) == [(revision, b"a")]


async def test_slow_reader_gets_every_event_and_uses_bounded_memory(tmp_path):
    async with serving(tmp_path) as served:
        options = [*UNLIMITED, ("grpc.http2.bdp_probe", 0), ("grpc.use_local_subchannel_pool", 1)]
        async with grpc.aio.insecure_channel(served.node.config.listen, options) as channel:
            client, count = WatchClient(EtcdStub(channel)), 8
            for _ in range(count):
                await client.create(**ALL_KEYS, prev_kv=True)
            revision = await delete_large_values(served)

            async def are_all_paused():
                return served.node.core.manager.watches == 0

            await eventually(are_all_paused, "the watches are paused")
            total_bytes = count * 2 * len(KEYS) * len(LARGE_VALUE)
            assert served.node.core.clients.replies.unsent_bytes < total_bytes / 10
            responses, reported = await client.until_progress()
    expected = [*enumerate(KEYS, 2), *((revision, key) for key in KEYS)]
    for watch_id in range(count):
        own = [changes_of(one) for one in responses if one.watch_id == watch_id]
        assert [change for changes in own for change in changes] == expected
        assert len(own[-1]) >= len(KEYS), "the last revision is in one response"
    assert reported == revision


async def test_large_revision_reaches_watches_that_cannot_buffer_it_together(tmp_path):
    async with serving(tmp_path, replies_bytes_max=8 << 20) as served:
        revision = await delete_large_values(served)
        clients = [WatchClient(served.etcd) for _ in range(4)]
        wanted = {**ALL_KEYS, "start_revision": revision, "prev_kv": True}
        await asyncio.gather(*(client.create(**wanted) for client in clients))
        for response in await asyncio.gather(*(client.read() for client in clients)):
            assert changes_of(response) == [(revision, key) for key in KEYS]


async def test_revision_above_the_response_limit_cancels_only_its_watch(tmp_path):
    async with serving(tmp_path, replies_bytes_max=4 << 20) as served:
        revision, client = await delete_large_values(served), WatchClient(served.etcd)
        await client.create(**ALL_KEYS, start_revision=revision, prev_kv=True)
        response = await client.read()
        assert (response.canceled, len(response.events)) == (True, 0)
        assert "replies_bytes_max" in response.cancel_reason
        await client.create(**ALL_KEYS, start_revision=revision)
        assert len((await client.read()).events) == len(KEYS)


def test_only_the_longest_buffering_watch_may_exceed_the_shared_limit():
    buffers, first, second = Buffers(Config(replies_bytes_max=8 << 20)), object(), object()
    assert buffers.resize(first, 1000)
    assert buffers.resize(second, 1000)
    assert buffers.resize(first, 2 << 20)
    assert not buffers.resize(second, 2000)
    buffers.resize(first, 0)
    assert buffers.resize(second, 2 << 20)
    assert buffers.total_bytes == 2 << 20


async def test_tag_is_hidden_and_limits_the_watched_keys(tmp_path):
    async with serving(tmp_path, partitions=3, etcd_tag="e") as served:
        client = WatchClient(served.etcd)
        await client.create(**ALL_KEYS)
        for number in range(10):
            await served.kv.put(f"~outside{number}", "")
        revision = (await served.kv.put("{e}a", "")).revision
        assert changes_of(await client.read()) == [(revision, b"a")]


async def test_shutdown_ends_the_stream_as_unavailable(tmp_path):
    async with serving(tmp_path) as served:
        client = WatchClient(served.etcd)
        await client.create(key=b"a")
        served.node.begin_stop()
        assert await failure(client.read()) == ("UNAVAILABLE", statuses.STOPPED.message)


async def test_only_a_watch_that_catches_up_gets_several_revisions_per_response(tmp_path):
    async with serving(tmp_path) as served:
        for key in KEYS:
            await served.kv.put(key, "old")
        client = WatchClient(served.etcd)
        await client.create(**ALL_KEYS, start_revision=1)
        await client.until_progress()
        puts = [[{"request_put": {"key": key + end}} for end in (b"", b"2")] for key in KEYS]
        await asyncio.gather(*(served.etcd.Txn(pb.TxnRequest(success=pair)) for pair in puts))
        responses, _ = await client.until_progress()
        assert [[event.kv.mod_revision for event in one.events] for one in responses] == [
            [one.header.revision] * 2 for one in responses
        ]
        assert len(responses) == len(KEYS)
        await client.create(**ALL_KEYS, start_revision=1)
        responses, _ = await client.until_progress()
        assert len(responses) < len(KEYS)
