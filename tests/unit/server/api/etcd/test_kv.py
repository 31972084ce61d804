"""etcd's KV service on one node. tests/etcd/test_differential.py compares it with etcd itself."""

import asyncio
import contextlib
from functools import partial

import grpc.aio
import pytest

from kvorum_proto import etcd_pb2 as pb
from kvorum_server.api.backend import local_reads, statuses
from kvorum_server.api.etcd import api, context, errors, keyspace, kv, ranges, selection
from kvorum_server.api.etcd.writes import count_operations
from kvorum_server.config.errors import ConfigError
from kvorum_server.config.options import Config
from kvorum_server.consensus.core import ConsensusCore
from kvorum_server.kv.machine import KvMachine
from tests.kit.access import ANONYMOUS_CALLER
from tests.kit.cluster import eventually
from tests.kit.etcd_stub import UNLIMITED, EtcdStub
from tests.kit.local_etcd_api import failure, serving

TXN_OPERATIONS_MAX = 128
SHORT_SECONDS = 0.6
SMALL_PAGES = {"scan_page_keys_max": 4, "range_keys_max": 8}
ALL = {"key": b"\x00", "range_end": b"\x00"}


def put(key, value=b"v", **options):
    return pb.RequestOp(request_put=pb.PutRequest(key=key, value=value, **options))


def get(**fields):
    return pb.RequestOp(request_range=pb.RangeRequest(**fields))


def delete(**fields):
    return pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(**fields))


def keys(response):
    return [one.key for one in response.kvs]


def as_reported(expected):
    return expected.status.name, expected.message


async def fill(served, count, value=b"v"):
    names = [b"k%03d" % number for number in range(count)]
    await asyncio.gather(*(served.kv.put(name, value) for name in names))
    return names


async def test_both_apis_share_keys_and_revisions(tmp_path):
    async with serving(tmp_path) as served:
        first = await served.kv.put("a", "1")
        response = await served.etcd.Put(pb.PutRequest(key=b"a", value=b"2", prev_kv=True))
        assert (response.prev_kv.value, response.prev_kv.mod_revision) == (b"1", first.revision)
        assert (await served.kv.get("a")).mod_revision == response.header.revision == 3
        found = await served.etcd.Range(pb.RangeRequest(key=b"a"))
        expected = pb.KeyValue(key=b"a", value=b"2", create_revision=2, mod_revision=3, version=2)
        assert (list(found.kvs), found.count) == ([expected], 1)
        assert found.header.member_id == served.node.core.manager.identity
        assert found.header.cluster_id == served.node.etcd.keyspace().cluster_id != 0


async def test_direct_and_task_paths_return_the_same_response(tmp_path):
    async with serving(tmp_path) as served:
        await served.kv.put("a", "1")
        await served.kv.put("a", "2")
        for options in ({}, {"revision": 2}, {"keys_only": True}, {"serializable": True}):
            for key in (b"a", b"absent"):
                direct = await served.etcd.Range(pb.RangeRequest(key=key, **options))
                request = pb.RangeRequest(key=key, min_mod_revision=1, **options)
                assert selection.has_filters(request)
                assert await served.etcd.Range(request) == direct


async def test_invalid_requests_fail_with_etcds_errors(tmp_path):
    async with serving(tmp_path) as served:
        etcd, too_many = served.etcd, [get(key=b"a")] * (TXN_OPERATIONS_MAX + 1)
        await fill(served, 3)
        await etcd.Compact(pb.CompactionRequest(revision=3))
        for call, expected in (
            (etcd.Put(pb.PutRequest()), errors.EMPTY_KEY),
            (etcd.Range(pb.RangeRequest(range_end=b"z")), errors.EMPTY_KEY),
            (etcd.Put(pb.PutRequest(key=b"\x00lock")), keyspace.RESERVED_KEY),
            (etcd.Put(pb.PutRequest(key=b"a", lease=-5)), statuses.LEASE_NOT_FOUND),
            (etcd.Put(pb.PutRequest(key=b"a", ignore_value=True)), statuses.KEY_NOT_FOUND),
            (etcd.Put(pb.PutRequest(key=b"a", value=bytes(3 << 19))), statuses.REQUEST_TOO_LARGE),
            (etcd.Range(pb.RangeRequest(key=b"a", revision=2)), statuses.COMPACTED),
            (etcd.Range(pb.RangeRequest(**ALL, revision=9)), statuses.FUTURE_REVISION),
            (etcd.Range(pb.RangeRequest(key=b"a", sort_order=9)), errors.INVALID_SORT_OPTION),
            (etcd.Txn(pb.TxnRequest(success=[put(b"a"), put(b"a")])), statuses.KEY_GIVEN_TWICE),
            (etcd.Txn(pb.TxnRequest(failure=too_many)), statuses.TOO_MANY_OPERATIONS),
        ):
            assert await failure(call) == as_reported(expected)
        assert (await etcd.Range(pb.RangeRequest(**ALL))).header.revision == 4


def test_malformed_request_is_rejected():
    with pytest.raises(errors.EtcdError, match="not a valid PutRequest"):
        context.parse(pb.PutRequest, b"\xff")


async def test_range_joins_pages_and_counts_beyond_its_limit(tmp_path):
    async with serving(tmp_path, **SMALL_PAGES) as served:
        names = await fill(served, 21)
        whole = await served.etcd.Range(pb.RangeRequest(**ALL))
        assert (keys(whole), whole.count, whole.more) == (names, 21, False)
        last = await served.etcd.Range(pb.RangeRequest(**ALL, limit=6, sort_order="DESCEND"))
        assert (keys(last), last.count, last.more) == (names[:-7:-1], 21, True)
        await served.kv.put(names[5], "newest")
        request = pb.RangeRequest(**ALL, limit=1, sort_target="MOD", sort_order="DESCEND")
        newest = await served.etcd.Range(request)
        assert (keys(newest), newest.count, newest.more) == ([names[5]], 21, True)


async def test_paging_reports_the_count_at_the_pinned_revision(tmp_path):
    async with serving(tmp_path) as served:
        names = await fill(served, 200)
        for step in (5, 15):  # with three nodes, each one serves every third page
            revision = (await served.kv.put("other", "")).revision
            for first in range(0, 200, step):
                start = names[first - 1] + b"\x00" if first else b"k"
                request = pb.RangeRequest(key=start, range_end=b"l", limit=5, revision=revision)
                page = await served.etcd.Range(request)
                assert (keys(page), page.count) == (names[first : first + 5], 200 - first)
                await served.kv.put(b"k999", "")
            await served.kv.delete(b"k999")


async def test_large_ranges_wait_for_memory_and_all_complete(tmp_path, monkeypatch):
    monkeypatch.setattr(ranges, "MEDIUM_BYTES", 2000)
    async with serving(tmp_path, **SMALL_PAGES) as served:
        names = await fill(served, 20, bytes(200))
        calls = [served.etcd.Range(pb.RangeRequest(**ALL)) for _ in range(40)]
        assert [keys(response) for response in await asyncio.gather(*calls)] == [names] * 40


@contextlib.asynccontextmanager
async def slow_client(served):
    """Yield a client that receives at most 16 KiB per millisecond."""
    host, port = served.node.config.listen.split(":")
    relays = []

    async def copy(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            while data := await reader.read(16 << 10):
                writer.write(data)
                await asyncio.sleep(0.001)

    async def relay(from_client, to_client):
        relays.append(asyncio.current_task())
        from_node, to_node = await asyncio.open_connection(host, port)
        await asyncio.gather(copy(from_client, to_node), copy(from_node, to_client))

    async with await asyncio.start_server(relay, host, 0) as proxy:
        address = f"{host}:{proxy.sockets[0].getsockname()[1]}"
        async with grpc.aio.insecure_channel(address, UNLIMITED) as channel:
            yield EtcdStub(channel)
        await asyncio.gather(*relays)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("is_txn", "key_count", "call_count"), [(False, 30, 8), (True, 30, 8), (True, 4, 60)]
)
async def test_slow_client_receives_concurrent_reads_above_the_reply_budget(
    tmp_path, monkeypatch, is_txn, key_count, call_count
):
    monkeypatch.setattr(ranges, "MEDIUM_BYTES", 250_000)
    monkeypatch.setattr(context, "TIMEOUT_SECONDS_MAX", 60)
    async with (
        serving(tmp_path, replies_bytes_max=4 << 20, scan_page_keys_max=1) as served,
        slow_client(served) as etcd,
    ):
        names = await fill(served, key_count, bytes(50_000))

        async def read():
            if not is_txn:
                return await etcd.Range(pb.RangeRequest(**ALL))
            response = await etcd.Txn(pb.TxnRequest(success=[get(**ALL)]), timeout=60)
            return response.responses[0].response_range

        responses = await asyncio.gather(*(read() for _ in range(call_count)))
        assert [keys(response) for response in responses] == [names] * call_count


async def test_slow_client_receives_concurrent_read_only_txns_of_one_page(tmp_path):
    async with serving(tmp_path, replies_bytes_max=4 << 20) as served, slow_client(served) as etcd:
        names = await fill(served, 2, bytes(100_000))
        request = pb.TxnRequest(success=[get(**ALL)])
        responses = await asyncio.gather(*(etcd.Txn(request, timeout=60) for _ in range(60)))
        assert [keys(one.responses[0].response_range) for one in responses] == [names] * 60


async def test_range_above_the_memory_bound_names_the_remedy(tmp_path):
    async with serving(tmp_path, replies_bytes_max=4 << 20) as served:
        for number in range(6):
            await served.kv.put(f"k{number}", bytes(500_000))
        for fields in ({}, {"limit": 6, "sort_target": "MOD"}):
            status, message = await failure(served.etcd.Range(pb.RangeRequest(**ALL, **fields)))
            assert status == "RESOURCE_EXHAUSTED"
            assert "read the range in pages" in message
        assert len((await served.etcd.Range(pb.RangeRequest(**ALL, limit=3))).kvs) == 3


@pytest.mark.parametrize("options", [{}, {"etcd_tag": "etcd"}])
async def test_limited_range_above_the_memory_bound_returns_a_shorter_page(tmp_path, options):
    async with serving(tmp_path, replies_bytes_max=4 << 20, **options) as served:
        names = [b"k%d" % number for number in range(10)]
        for name in names:
            await served.etcd.Put(pb.PutRequest(key=name, value=bytes(500_000)))
        for fields, expected in [
            ({}, (names[:4], 10, True)),
            ({"limit": 5}, (names[:4], 10, True)),
            ({"key": names[5]}, (names[5:9], 5, True)),
            ({"key": names[6]}, (names[6:], 4, False)),
            ({"revision": 8}, (names[:4], 7, True)),
            ({"sort_order": "DESCEND"}, (names[:5:-1], 10, True)),
            ({"min_mod_revision": 3}, (names[1:5], 10, True)),
        ]:
            request = ALL | {"limit": 100} | fields
            alone = await served.etcd.Range(pb.RangeRequest(**request))
            txn = await served.etcd.Txn(pb.TxnRequest(success=[get(**request)]))
            for page in (alone, txn.responses[0].response_range):
                assert (keys(page), page.count, page.more) == expected, fields


async def test_limited_txn_reads_share_the_space_that_unlimited_reads_leave(tmp_path):
    async with serving(tmp_path, replies_bytes_max=4 << 20, **SMALL_PAGES) as served:
        names = await fill(served, 30, bytes(100_000))
        reads = [get(**ALL, limit=99)] * 2 + [get(key=names[0], range_end=names[12])]
        txn = await served.etcd.Txn(pb.TxnRequest(success=[delete(key=names[20]), *reads]))
        pages = [one.response_range for one in txn.responses[1:]]
        found = [(keys(page), page.count, page.more) for page in pages]
        assert found == [(names[:4], 29, True)] * 2 + [(names[:12], 12, False)]


async def test_deleting_all_keys_has_no_size_limit_and_spares_locks(tmp_path):
    async with serving(tmp_path, **SMALL_PAGES) as served, served.kv.lock("job"):
        names = await fill(served, 21)
        response = await served.etcd.DeleteRange(pb.DeleteRangeRequest(**ALL, prev_kv=True))
        assert (response.deleted, [one.key for one in response.prev_kvs]) == (21, names)
        assert (await served.etcd.Range(pb.RangeRequest(**ALL, count_only=True))).count == 0
        assert await served.kv.lock("job").holder() is not None


async def test_truncated_txn_read_sees_only_the_writes_before_it(tmp_path):
    async with serving(tmp_path, **SMALL_PAGES) as served:
        names = await fill(served, 10)
        operations = [put(names[7], b"new"), delete(key=names[8]), get(**ALL), put(names[9], b"x")]
        operations += [get(key=names[9]), get(**ALL, count_only=True), get(**ALL, revision=3)]
        response = await served.etcd.Txn(pb.TxnRequest(success=operations))
        _, _, middle, _, single, counted, past = (one.response_range for one in response.responses)
        assert keys(middle) == [*names[:8], names[9]]
        assert [one.value for one in middle.kvs[-2:]] == [b"new", b"v"]
        assert ([one.value for one in single.kvs], counted.count) == ([b"x"], 9)
        assert past.count == len(past.kvs) == 2


async def test_txn_reads_a_past_revision_after_a_full_page(tmp_path):
    async with serving(tmp_path, **SMALL_PAGES) as served:
        names = await fill(served, 6)
        past = (await served.kv.put(names[0], "old")).revision
        await served.kv.put(names[0], "new")
        request = pb.TxnRequest(success=[get(**ALL), get(key=names[0], revision=past)])
        whole, one = (each.response_range for each in (await served.etcd.Txn(request)).responses)
        assert (keys(whole), one.kvs[0].value) == (names, b"old")


async def test_txn_returns_values_that_exceed_one_page_together(tmp_path):
    async with serving(tmp_path) as served:
        names = await fill(served, 2, bytes(600_000))
        operations = [get(key=name) for name in names]
        response = await served.etcd.Txn(pb.TxnRequest(success=operations))
        sizes = [len(one.response_range.kvs[0].value) for one in response.responses]
        assert sizes == [600_000] * 2


async def test_concurrent_txns_with_large_results_all_succeed(tmp_path, monkeypatch):
    monkeypatch.setattr(context, "TIMEOUT_SECONDS_MAX", 60)
    async with serving(tmp_path, session_bytes_max=100_000) as served:
        (name,) = await fill(served, 1, bytes(30_000))
        request = pb.TxnRequest(success=[get(key=name), put(b"count")])
        calls = [served.etcd.Txn(request, timeout=60) for _ in range(30)]
        await asyncio.gather(*calls, served.etcd.Put(pb.PutRequest(key=b"small"), timeout=60))
        assert (await served.kv.get("count")).version == 30


async def test_several_partitions_need_a_tag(tmp_path):
    async with serving(tmp_path, partitions=2) as served:
        status, message = await failure(served.etcd.Put(pb.PutRequest(key=b"a")))
        assert status == "FAILED_PRECONDITION"
        assert "--etcd-tag" in message


async def test_tag_confines_the_keyspace(tmp_path):
    async with serving(tmp_path, partitions=3, etcd_tag="e") as served:
        for outside in ("{e|", "{e}", "x{e}", "plain"):
            await served.kv.put(outside, "")
        await served.etcd.Txn(pb.TxnRequest(success=[put(b"a"), put(b"{b}"), put(b"\xff")]))
        assert (await served.kv.get("{e}a")).value == b"v"
        assert keys(await served.etcd.Range(pb.RangeRequest(**ALL))) == [b"a", b"{b}", b"\xff"]
        assert (await served.etcd.DeleteRange(pb.DeleteRangeRequest(**ALL))).deleted == 3
        assert await served.kv.count() == 4
        assert (await served.kv.cluster_status()).nodes[0].etcd_tag == "e"


def test_tag_with_braces_is_rejected():
    with pytest.raises(ConfigError, match="without braces"):
        Config(etcd_tag="{e}")


def test_every_kv_method_but_range_stream_is_served():
    names = set(pb.DESCRIPTOR.services_by_name["KV"].methods_by_name)
    assert names - set(kv.KvService(Config(), reclaims=None).methods) == {"RangeStream"}
    assert api.streaming_of("etcdserverpb.KV/RangeStream") == (False, True)


def test_txn_operation_limit_follows_the_option():
    request = pb.TxnRequest(success=[get(key=b"k")] * 200)
    assert count_operations(request, Config(transaction_operations_max=200)) == 200
    with pytest.raises(errors.EtcdError, match="too many operations"):
        count_operations(request, Config(transaction_operations_max=199))


@pytest.mark.interpreted
@pytest.mark.parametrize("writes", [[], [put(b"k001", b"new")]], ids=["reading", "writing"])
async def test_txn_compacted_before_its_reads_are_complete_succeeds(tmp_path, monkeypatch, writes):
    fill_from_history = ranges.RangeReader.fill_from_history
    async with serving(tmp_path, **SMALL_PAGES) as served:
        names, compactions = await fill(served, 10), []

        async def compact_first(*arguments):
            for name in names:
                await served.kv.delete(name)
            revision = await served.kv.current_revision()
            await served.kv.compact(revision)
            for _ in range(3):
                served.node.core.manager.space.clean()
            request = pb.RangeRequest(**ALL, revision=revision - 1)
            assert await failure(served.etcd.Range(request)) == as_reported(statuses.COMPACTED)
            physical = pb.CompactionRequest(revision=revision + 1, physical=True)
            await served.kv.put("other", "")
            compactions.append(served.etcd.Compact(physical))
            await fill_from_history(*arguments)

        monkeypatch.setattr(ranges.RangeReader, "fill_from_history", compact_first)
        operations = [get(**ALL, limit=1), *writes, get(**ALL)]
        response = await served.etcd.Txn(pb.TxnRequest(success=operations))
        limited, whole = (response.responses[index].response_range for index in (0, -1))
        assert (keys(limited), limited.count, keys(whole)) == (names[:1], 10, names)
        assert whole.kvs[1].value == (b"new" if writes else b"v")
        await compactions[0]  # the hold has ended


async def test_large_delete_takes_one_revision_and_returns_its_previous_values(tmp_path):
    async with serving(tmp_path, **SMALL_PAGES) as served:
        names = await fill(served, 30)
        first = pb.DeleteRangeRequest(key=b"k", range_end=b"k012", prev_kv=True)
        response = await served.etcd.DeleteRange(first)
        assert (response.deleted, response.header.revision) == (12, 32)
        assert [one.key for one in response.prev_kvs] == names[:12]
        operations = [
            delete(key=b"k", range_end=b"k020", prev_kv=True),
            put(b"k029", b"new", prev_kv=True),
            delete(key=b"k015", range_end=b"k029", prev_kv=True),
        ]
        compare = pb.Compare(key=b"k", range_end=b"l", target=pb.Compare.VALUE, value=b"v")
        txn = await served.etcd.Txn(pb.TxnRequest(compare=[compare], success=operations))
        assert txn.header.revision == 33
        assert txn.responses[1].response_put.prev_kv.value == b"v"
        for index, expected in ((0, names[12:20]), (2, names[20:29])):
            assert [
                one.key for one in txn.responses[index].response_delete_range.prev_kvs
            ] == expected


async def test_delete_above_the_atomic_limit_takes_several_revisions(tmp_path):
    async with serving(tmp_path, range_keys_max=1) as served:
        await fill(served, 101)
        request = pb.DeleteRangeRequest(key=b"k", range_end=b"l")
        rejected = served.etcd.Txn(pb.TxnRequest(success=[{"request_delete_range": request}]))
        assert "may cover 100 keys" in (await failure(rejected))[1]
        response = await served.etcd.DeleteRange(request)
        assert (response.deleted, response.header.revision) == (101, 203)


async def test_previous_values_above_the_memory_bound_report_that_the_delete_was_applied(tmp_path):
    async with serving(tmp_path, replies_bytes_max=4 << 20) as served:
        for number in range(6):
            await served.kv.put(f"k{number}", bytes(500_000))
        request = pb.DeleteRangeRequest(**ALL, prev_kv=True)
        status, message = await failure(served.etcd.DeleteRange(request))
        assert status == "RESOURCE_EXHAUSTED"
        assert message.startswith("kvorum: the write was applied, but the response would exceed")
        assert not (await served.etcd.Range(pb.RangeRequest(**ALL))).count


@pytest.mark.interpreted
async def test_writes_wait_for_admission_beyond_their_timeout(tmp_path, monkeypatch):
    async with serving(tmp_path, entry_commands_max=16) as served:
        await served.etcd.Put(pb.PutRequest(key=b"first"))
        monkeypatch.setattr(context, "TIMEOUT_SECONDS_MAX", 2.5)
        # The leader now admits one command per tick, so the puts take at least four seconds.
        monkeypatch.setattr(ConsensusCore, "outpaces_followers", lambda core: True)
        requests = [pb.PutRequest(key=b"%d" % number) for number in range(160)]
        answered = served.node.core.sessions.answered
        responses = await asyncio.gather(*map(served.etcd.Put, requests))
        assert sorted(response.header.revision for response in responses) == list(range(3, 163))
        assert served.node.core.sessions.answered - answered == 160, "no put was sent twice"


async def stall_sweep(monkeypatch, start):
    """Call `start`, and stall its sweep. Return the call and a function that resumes the sweep.

    Requests that start during the stall have a short timeout.
    """
    is_stalled, step = asyncio.Event(), KvMachine.continue_entry

    def stall(machine):
        if not is_stalled.is_set():
            monkeypatch.setattr(context, "TIMEOUT_SECONDS_MAX", SHORT_SECONDS)
            is_stalled.set()

    def resume():
        monkeypatch.setattr(KvMachine, "continue_entry", step)

    monkeypatch.setattr(KvMachine, "continue_entry", stall)
    call = asyncio.ensure_future(start())
    await is_stalled.wait()
    return call, resume


@pytest.mark.interpreted
async def test_requests_wait_for_a_sweep_that_exceeds_their_timeout(tmp_path, monkeypatch):
    async with serving(tmp_path, **SMALL_PAGES) as served:
        names, etcd = await fill(served, 30), served.etcd
        start = partial(served.kv.delete_range, prefix="k", atomic=True)
        deleting, resume = await stall_sweep(monkeypatch, start)
        calls = [
            etcd.Range(pb.RangeRequest(key=names[-1], serializable=True)),
            etcd.Range(pb.RangeRequest(key=b"k", range_end=b"l")),
            etcd.Txn(pb.TxnRequest(success=[get(key=names[-1])])),
            etcd.Put(pb.PutRequest(key=b"other")),  # must also open a session
        ]
        await deleting
        await asyncio.sleep(2 * SHORT_SECONDS)
        assert not any(call.done() for call in calls)
        resume()
        one, many, txn, written = await asyncio.gather(*calls)
        assert one.count == many.count == txn.responses[0].response_range.count == 0
        assert written.header.revision == 33


@pytest.mark.interpreted
@pytest.mark.parametrize("sees_sweep", [True, False], ids=["replica", "no_replica"])
async def test_previous_values_wait_for_a_long_sweep(tmp_path, monkeypatch, sees_sweep):
    async with serving(tmp_path, **SMALL_PAGES) as served:
        names = await fill(served, 30)
        if not sees_sweep:
            monkeypatch.setattr(served.node.backends, "extend_deadlines", lambda now: None)
        request = pb.DeleteRangeRequest(**ALL, prev_kv=True)
        deleting, resume = await stall_sweep(monkeypatch, lambda: served.etcd.DeleteRange(request))
        await asyncio.sleep(local_reads.WAIT_SECONDS_MAX + SHORT_SECONDS)
        if sees_sweep:  # another replica would not hold the history
            assert served.node.backends.backend(ANONYMOUS_CALLER).client().reads.pending
        resume()
        assert [one.key for one in (await deleting).prev_kvs] == names


async def test_scans_of_cancelled_calls_stop(tmp_path):
    async with serving(tmp_path, scan_slice_rows=1) as served:
        await served.kv.put_many({f"k{number}": "" for number in range(2000)})
        reads = served.node.core.manager.replicas[1].reads
        request = pb.RangeRequest(key=b"k", range_end=b"l", count_only=True)
        local = served.node.backends.backend(ANONYMOUS_CALLER).client().reads
        call = served.etcd.Range(request)
        while not reads._open:
            await asyncio.sleep(0)
        reads.pause(local._stream)  # the scan can now end only by cancellation
        call.cancel()

        async def has_stopped():
            return not reads.waiting

        await eventually(has_stopped, "the scan stops")
        assert (reads._open, local.pending, served.node.core.sessions.in_flight) == ({}, {}, 0)


@pytest.mark.parametrize("count", [199, 200, 450])
async def test_txn_finds_the_oldest_key_of_a_long_queue(tmp_path, count):
    async with serving(tmp_path) as served:
        await served.kv.put(b"kz", b"first")
        await fill(served, count - 1)
        by_age = {"sort_target": pb.RangeRequest.CREATE, "sort_order": pb.RangeRequest.ASCEND}
        operations = [put(b"ka"), get(key=b"k", range_end=b"l", limit=1, **by_age)]
        response = await served.etcd.Txn(pb.TxnRequest(success=operations))
        found = response.responses[1].response_range
        assert (keys(found), found.count, found.more) == ([b"kz"], count + 1, True)


async def test_txn_with_a_long_queue_does_not_wait_for_the_slots_of_lists(tmp_path, monkeypatch):
    monkeypatch.setattr(ranges, "MEDIUM_READS_MAX", 0)
    async with serving(tmp_path) as served:
        await fill(served, 250)
        by_age = {"sort_target": pb.RangeRequest.CREATE, "sort_order": pb.RangeRequest.ASCEND}
        operations = [put(b"ka"), get(key=b"k", range_end=b"l", limit=1, **by_age)]
        response = await served.etcd.Txn(pb.TxnRequest(success=operations), timeout=10)
        assert response.responses[1].response_range.count == 251
