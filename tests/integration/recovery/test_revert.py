"""History with times and authors, reads at a time, patterns and `revert`, on four partitions."""

import asyncio
import io
import json
import pickle
import random
import sys
import time
from datetime import UTC, datetime, timedelta

import pytest

from kvorum import (
    AsyncClient,
    Client,
    Compacted,
    FutureRevision,
    InvalidRequest,
    KeyNotFound,
    PartlyReverted,
    PermissionDenied,
    RevertConflict,
    SeveralPartitions,
)
from kvorum._kv.ranges import timeline
from kvorum._undo import plan as revert_plan
from kvorum._undo import selection as revert_selection
from kvorum._undo import snapshots
from kvorum._undo.revert import READ_KEYS_MAX
from kvorum_cli.commands.revert import PREVIEW_KEYS_MAX
from kvorum_cli.main import run
from kvorum_proto.backup_pb2 import BackupGroup, BackupHeader
from kvorum_proto.text.times import parse_time
from kvorum_proto.wire.backup_file import BackupWriter, encode_item
from kvorum_proto.wire.tokens import partition_of
from tests.integration.support.cli import up
from tests.integration.support.released import RELEASES, rotated_by_level
from tests.integration.support.released_data import unpack
from tests.kit.cluster import (
    WAIT_TIMEOUT_SECONDS,
    eventually,
    free_ports,
    reusable_cluster,
    running_cluster,
)
from tests.kit.guarded import guarded_cluster

FOUR = ["--partitions", "4"]


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory):
    with reusable_cluster(tmp_path_factory.mktemp("revert"), 1, options=FOUR) as cluster:
        yield cluster


@pytest.fixture
def store(cluster):
    with Client(cluster.endpoints, timeout=WAIT_TIMEOUT_SECONDS) as kv:
        yield kv


def now():
    return datetime.now(UTC)


async def values(kv, prefix, **options):
    return {item.key: item.value async for item in kv.scan(prefix=prefix, **options)}


async def filled(kv, prefix, count):
    written = {b"%s%04d" % (prefix, number): b"%d" % number for number in range(count)}
    await kv.put_many(written)
    return written


async def test_pickled_plan_is_applied(kv):
    good = await kv.put("pickled", "good")
    await kv.delete("pickled")
    plan = await kv.revert("pickled", to=good.revision, dry_run=True)
    await kv.apply_revert(pickle.loads(pickle.dumps(plan)))
    assert (await kv.get("pickled")).value == b"good"


async def test_history_of_prefix_merges_partitions_by_time(kv):
    start = now()
    for number in range(8):
        await kv.put(f"merged/{number}", "v")
    await kv.delete("merged/3")
    events = await kv.history(prefix="merged/", limit=4)
    assert [one.key[-1:] for one in events] == [b"3", b"7", b"6", b"5"]
    assert (events[0].kind, events[0].user, events[0].expired) == ("delete", "", False)
    assert start <= events[-1].time <= events[0].time <= now()
    assert await kv.get("merged/3", revision=events[0].time) is None
    assert (await kv.get("merged/3", revision=events[1].time.isoformat())).value == b"v"


async def test_scan_at_time_pages_through_each_partition(kv):
    written, before = await filled(kv, b"paged/", 100), now()
    await kv.delete_range(prefix="paged/")
    assert await values(kv, "paged/", revision=before, page_size=7) == written
    assert await values(kv, "paged/", revision="0s ago") == {}


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"match": "g/*/host"}, ["g/a/b/host", "g/a/host", "g/é/host"]),
        ({"match": "g/?/host", "reverse": True}, ["g/é/host", "g/a/host"]),
        ({"match": "*port", "limit": 1, "page_size": 1}, ["g/a/port"]),
        ({"match": "[gh]/*port", "prefix": "h"}, ["h/port"]),
        ({"match": "g/*", "prefix": "h/port"}, []),
        ({"match": "g/a"}, []),
    ],
)
async def test_scan_with_pattern_returns_matching_keys(kv, options, expected):
    await kv.put_many(dict.fromkeys(["g/a/host", "g/a/b/host", "g/é/host", "g/a/port"], ""))
    await kv.put("h/port", "")
    assert [item.key.decode() async for item in kv.scan(**options)] == expected


async def test_revert_is_watched_skips_leases_and_can_be_reverted(kv):
    await kv.put_many({"r/gone": "1", "r/changed": "1", "r/same": "1", "rr": "1"})
    await kv.put("r/expiring", "1", ttl=500)
    before = now()
    await kv.put_many({"r/changed": "2", "r/new": "2", "r/same": "1", "rr": "2"})
    await kv.delete("r/gone")
    await kv.delete("r/expiring")
    await kv.put("r/session", "2", ttl=500)
    mistaken, state = now(), await values(kv, "r")
    async with kv.lock("r/lock") as lock, kv.watch(prefix="r/") as watch:
        done = await kv.revert(prefix="r/", to=before, with_ttl=False)
        assert {(await watch.next()).key for _ in range(3)} == {b"r/gone", b"r/changed", b"r/new"}
        assert not lock.lost.is_set()
    assert done.atomic
    assert list(done.steps()) == [
        ("change", b"r/changed", b"1"),
        ("restore", b"r/gone", b"1"),
        ("delete", b"r/new", None),
        ("skip", b"r/expiring", None),
        ("skip", b"r/session", None),
    ]
    old = dict.fromkeys([b"r/gone", b"r/changed", b"r/same"], b"1")
    assert await values(kv, "r") == old | {b"r/session": b"2", b"rr": b"2"}
    await kv.revert(prefix="r/", to=mistaken)
    assert await values(kv, "r") == state


@pytest.mark.parametrize("count", [2 * READ_KEYS_MAX, 2100])
async def test_revert_keeps_change_after_preview_and_reports_it(kv, count):
    written, before = await filled(kv, b"c/", count), now()
    await kv.delete_range(prefix="c/")
    plan = await kv.revert(prefix="c/", to=before, dry_run=True)
    assert (plan.restored, plan.atomic) == (count, count < 2100)
    await kv.put("c/0007", "newer")
    with pytest.raises(RevertConflict) as conflict:
        await kv.apply_revert(plan)
    assert conflict.value.keys == (b"c/0007",)
    error = pickle.loads(pickle.dumps(conflict.value))
    assert type(error) is (RevertConflict if plan.atomic else PartlyReverted)
    assert plan.atomic or error.written == count - 1
    assert await values(kv, "c/") == ({} if plan.atomic else written) | {b"c/0007": b"newer"}


def test_blocking_revert_of_large_values_resumes_after_interruption(store):
    written = {b"{big}%d" % number: bytes([number]) * 900_000 for number in range(5)}
    before = max(store.put(key, value).revision for key, value in written.items())
    store.delete_range(prefix="{big}")
    plan, reports = store.revert(prefix="{big}", to=before, dry_run=True), []
    with pytest.raises(ZeroDivisionError):
        store.apply_revert(plan, progress=lambda count: count / 0)
    assert store.count(prefix="{big}") == 2
    store.apply_revert(plan, progress=reports.append)
    assert reports == [2, 4, 5]
    assert {item.key: item.value for item in store.scan(prefix="{big}")} == written


async def test_revert_to_the_middle_of_a_transaction_keeps_it_whole(kv):
    keys = [f"t/{number}" for number in range(8)]
    await kv.put_many(dict.fromkeys(keys, "old"))
    async with kv.transaction() as t:
        t.delete(keys[0])
        for key in keys[1:]:
            t.put(key, "new")
    whole = await values(kv, "t/")
    middle = min(one.time for one in await kv.history(prefix="t/", limit=len(keys)))
    assert await values(kv, "t/", revision=middle, max_staleness=0) != whole
    assert await values(kv, "t/", revision=middle) == whole
    await kv.delete_range(prefix="t/")
    await kv.revert(prefix="t/", to=middle)
    assert await values(kv, "t/") == whole


async def test_snapshots_during_transfers_contain_whole_transactions(kv):
    keys, rng = [f"bank/{number}" for number in range(12)], random.Random(1)
    await kv.put_many(dict.fromkeys(keys, "0"))

    async def transfer():
        for _ in range(40):
            source, target = rng.sample(keys, 2)
            async with kv.transaction() as t:
                t.increment(source, -1)
                t.increment(target, 1)

    accounts = await timeline.Timeline.of(kv._caller, b"bank/", b"bank0", None, "test")
    writers = asyncio.gather(*(transfer() for _ in range(4)))
    while not writers.done():
        for items in (await snapshots.present(accounts), await snapshots.past(accounts, now())):
            assert sum([int(item.value) async for item in items]) == 0
    await writers


async def test_revert_with_invalid_target_changes_nothing(kv):
    await kv.put("{i}", "old")
    before, backup = now(), io.BytesIO()
    await kv.backup(backup)
    await kv.put("{i}", "new")
    newest = await kv.put("{i}other", "")
    await kv.compact(newest.revision, group=(await kv.partition_of("{i}")).group)
    oldest = (await kv.history("{i}other"))[0]
    assert oldest.time is None
    for error, words, options in [
        (InvalidRequest, "not a time", {"prefix": "{i}", "to": "10 mintues ago"}),
        (InvalidRequest, "empty", {"prefix": "", "to": before}),
        (InvalidRequest, "empty", {"prefix": "{i}", "match": [], "to": before}),
        (InvalidRequest, "no common prefix", {"match": "*", "to": before}),
        (InvalidRequest, "either", {"key": "{i}", "everything": True, "to": before}),
        (InvalidRequest, "choose from", {"key": "{i}", "only": "restored", "to": before}),
        (InvalidRequest, "exactly one", {"key": "{i}", "before": before, "to": before}),
        (InvalidRequest, "positive revision", {"key": "{i}", "to": 0}),
        (Compacted, "oldest available time is 2.*history_age_ms", {"prefix": "{", "to": before}),
        (Compacted, "compacted", {"key": "{i}", "to": newest.revision - 2}),
        (FutureRevision, "future", {"key": "{i}", "to": now() + timedelta(hours=1)}),
        (FutureRevision, "", {"key": "{i}", "to": newest.revision + 1}),
        (SeveralPartitions, "give a time", {"prefix": "{", "to": 2}),
        (KeyNotFound, "no key", {"key": "{i}other", "from_backup": backup}),
        (InvalidRequest, "corrupt", {"key": "{i}", "from_backup": io.BytesIO(cut(backup))}),
    ]:
        with pytest.raises(error, match=words or None):
            await kv.revert(**options)
    assert await values(kv, "{i}") == {b"{i}": b"new", b"{i}other": b""}
    # An idle partition whose whole history is compacted can be reverted to a recent time.
    idle = now()
    await kv.delete("{i}")
    assert (await kv.revert(prefix="{i}", to=idle)).restored == 1


def cut(file):
    return file.getvalue()[:-1]


async def test_time_with_clocks_a_day_apart_is_rejected(kv, monkeypatch):
    await kv.put("skew", "")
    real = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: real() - 86_400 * 10**9)
    with pytest.raises(InvalidRequest, match="the clock of the leader"):
        await kv.revert("skew", to="2d ago")


async def test_revert_in_namespace_from_backup_of_several_partitions(kv, cluster):
    async with AsyncClient(cluster.endpoints, namespace="team") as team:
        written, backup = await filled(team, b"n/", 50), io.BytesIO()
        await kv.put("n/outside", "")
        await kv.backup(backup)
        await team.delete_range(prefix="n/")
        plan = await team.revert(prefix="n/", from_backup=backup, dry_run=True)
        with pytest.raises(InvalidRequest, match="another cluster or namespace"):
            await kv.apply_revert(plan)
        await team.apply_revert(plan)
        assert await values(team, "") == written


@pytest.mark.parametrize("release", rotated_by_level(RELEASES))
def test_command_restores_prefix_from_backup_of_a_release(kvorum, store, release, tmp_path):
    items = unpack(release, tmp_path)["items"]
    saved = {bytes.fromhex(key): bytes.fromhex(value) for key, value, *_ in items}
    store.put("team/newer", "")
    kvorum("revert", "--prefix", "team/", "--from-backup", str(tmp_path / "backup.kvb"), "--yes")
    expected = {key: value for key, value in saved.items() if key.startswith(b"team/")}
    assert expected
    assert {item.key: item.value for item in store.scan()} == expected


@pytest.mark.slow
async def test_partial_backup_is_marked_and_its_revert_keeps_other_partitions(kv, tmp_path, capsys):
    file, options = tmp_path / "rest.kvb", ["--partitions", "3", "--replicas", "1"]
    async with running_cluster(tmp_path, options=options) as source, source.client() as saved:
        written = await filled(saved, b"p/", 30)
        node = source.nodes[2]
        lost = [one.group for one in (await saved.status(node.address)).groups if one.group]
        node.kill()
        with file.open("wb") as opened:
            await saved.backup(opened, without=lost)
    note = f"saved without partition {lost[0]}"
    assert run(["backup", "inspect", str(file)]) == 0
    assert f"partial ({note})" in capsys.readouterr().out
    assert run(["backup", "restore", str(file), "--data", str(tmp_path / "new")]) == 0
    assert note in capsys.readouterr().err
    await kv.put_many(dict.fromkeys(written, b"newer"))
    with pytest.warns(UserWarning, match=note):
        await kv.revert(prefix="p/", from_backup=file)
    kept = {key: b"newer" for key in written if partition_of(key, 3) + 1 in lost}
    assert kept
    assert await values(kv, "p/") == written | kept


@pytest.mark.parametrize("omitted", [None, {}], ids=["old", "marked whole"])
async def test_partition_empty_only_in_unmarked_backup_requires_explicit_deletes(kv, omitted):
    written, file = await filled(kv, b"p/", 30), io.BytesIO()
    first = [encode_item(key, b"", 2, 2, 1, 0) for key in written if partition_of(key, 2) == 0]
    writer = BackupWriter(file.write)
    writer.begin(BackupHeader(partitions=2, omitted=omitted))
    writer.group(BackupGroup(group=1))
    writer.items(len(first), b"".join(first))
    writer.group(BackupGroup(group=2))
    writer.finish()
    only = None
    if omitted is None:
        with pytest.raises(InvalidRequest, match="partition 2 is empty in the backup"):
            await kv.revert(prefix="p/", from_backup=io.BytesIO(file.getvalue()))
        only = revert_selection.WRITES
    plan = await kv.revert(prefix="p/", from_backup=file, only=only, dry_run=True)
    assert (plan.deleted, plan.warnings) == (30 - len(first), ())


def test_command_previews_asks_and_reports_conflicts(kvorum, store, monkeypatch):
    before = str(store.put("cli", "old").revision)
    store.delete("cli")
    target = f"revision {before} ({store.history('cli')[1].time.isoformat()})"
    preview = f"back to {target}: restore 1, change 0, delete 0, in one transaction\n"
    assert kvorum("revert", "cli", "--to", before, "--dry-run") == f"restore\tcli\n{preview}"
    assert "--yes" in kvorum("revert", "cli", "--to", before, code=2)
    assert "empty" in kvorum("revert", "--prefix", "", "--to", before, "--yes", code=2)
    assert "not a time" in kvorum("revert", "cli", "--to", "10m", "--yes", code=2)
    monkeypatch.setattr(sys, "stdin", Terminal("n\n"))
    assert "nothing was written" in kvorum("revert", "cli", "--to", before, code=5)
    assert store.get("cli") is None
    monkeypatch.setattr(sys, "stdin", Terminal("y\n", lambda: store.put("cli", "newer")))
    result = kvorum.json("revert", "cli", "--to", before, code=3)
    assert (result["written"], result["conflicts"]) == (0, [{"key": "cli"}])
    result = kvorum.json("revert", "cli", "--to", before, "--yes")
    assert result["written"] == 1
    assert result["keys"] == [{"action": "change", "key": "cli", "author": "(anonymous)"}]
    assert store.get("cli").value == b"old"


@pytest.mark.parametrize("option", [(), ("--prefix",)])
def test_command_points_out_a_mistyped_key(store, cluster, capsys, option):
    store.put_many({f"typed{suffix}": "" for suffix in ("", *range(40))})  # in all partitions
    arguments = ["--endpoints", cluster.endpoints, "revert", "--to", now().isoformat(), *option]
    assert run([*arguments, "typed"]) == 0
    assert capsys.readouterr().err == ""
    assert run([*arguments, "tpyed"]) == 0
    assert "no key matches tpyed" in capsys.readouterr().err


def test_command_shortens_long_preview_unless_dry_run(kvorum, store):
    before = now().isoformat()
    store.put_many({f"long/{number}": "" for number in range(PREVIEW_KEYS_MAX + 3)})
    arguments = ("revert", "--prefix", "long/", "--to", before)
    assert kvorum(*arguments, "--dry-run").count("delete\t") == PREVIEW_KEYS_MAX + 3
    assert "and 3 more" in kvorum(*arguments, "--yes")
    assert store.count(prefix="long/") == 0


class Terminal(io.StringIO):
    """Standard input of a user, who calls `hesitate` before answering."""

    def __init__(self, answer, hesitate=lambda: None):
        super().__init__(answer)
        self._hesitate = hesitate

    def isatty(self):
        self._hesitate()
        return True


def test_commands_read_at_time_and_by_pattern(kvorum, store, capsysbinary):
    store.put_many({"at/a/host": "1", "at/a/port": "2", "at/b/host": "3"})
    _, moment, author, kind, *_ = kvorum("history", "--prefix", "at/").split("\t")
    assert (author, kind) == ("(anonymous)", "put")
    assert kvorum("scan", "--match", "at/*/host", "--count") == "2\n"
    store.delete_range(prefix="at/")

    def output(*arguments):
        assert run(["--endpoints", kvorum.endpoints, *arguments, "--at", moment]) == 0
        out, error = capsysbinary.readouterr()
        assert error.decode() == f"kvorum: reading at {parse_time(moment).isoformat()}\n"
        return out.decode()

    assert output("get", "at/a/port") == "2\n"
    assert output("scan", "--match", "at/*/host") == "at/a/host\t1\nat/b/host\t3\n"
    assert json.loads(output("export", "--match", "*port")) == {"key": "at/a/port", "value": "2"}


async def test_history_names_users_and_revert_requires_permission(tmp_path):
    async with (
        guarded_cluster(tmp_path, 1) as cluster,
        cluster.client() as root,
        cluster.client_of("team") as team,
    ):
        await root.put_many({"team/a": "1", "other": "1"})
        before = now()
        await root.delete_range("other", "u")
        plan = await team.revert(match="team/*", to=before, dry_run=True)
        assert plan.authors == {b"team/a": "root"}
        await team.apply_revert(plan)
        assert [one.user for one in await team.history("team/a")] == ["team", "root", "root"]
        with pytest.raises(PermissionDenied):
            await team.revert("other", to=before)
        await team.put("team/brief", "", ttl=1)

        async def has_expired():
            return (await team.history("team/brief"))[0].expired

        await eventually(has_expired, "the expiry is in the history")


async def test_revert_under_writes_with_leader_killed_midway_restores_all(tmp_path, monkeypatch):
    monkeypatch.setattr(revert_plan, "BATCH_KEYS_MAX", 50)
    async with running_cluster(tmp_path, options=FOUR) as cluster, cluster.client() as kv:
        written, before = await filled(kv, b"app/", 2000), now()
        await kv.delete_range(prefix="app/")
        plan = await kv.revert(prefix="app/", to=before, dry_run=True)
        leader, newer = await cluster.leader(), {b"app/1999": b"newer"}
        await kv.put_many(newer)

        async def write():
            while not finished.is_set():
                key = b"app/%04d+" % len(newer)
                await kv.put(key, "newer")
                newer[key] = b"newer"

        def kill(count):
            if leader.running and count > 500:
                leader.kill()

        finished, writer = asyncio.Event(), asyncio.create_task(write())
        with pytest.raises(RevertConflict) as conflict:
            await kv.apply_revert(plan, progress=kill)
        finished.set()
        await writer
        assert not leader.running
        assert conflict.value.keys == (b"app/1999",)
        assert await values(kv, "app/") == written | newer


async def test_version_older_than_the_history_is_restored_by_its_revision(kv):
    good = await kv.put("{old}a", "good")
    await kv.put("{old}b", "")
    newest = await kv.put("{old}b", "")
    await kv.compact(newest.revision, group=(await kv.partition_of("{old}")).group)
    await kv.put("{old}a", "wrong")
    assert (await kv.history("{old}a"))[-1].revision == good.revision
    with pytest.raises(Compacted):
        await kv.revert("{old}b", to=good.revision)
    assert (await kv.revert("{old}a", to=good.revision)).changed == 1
    assert (await kv.get("{old}a")).value == b"good"


def test_export_of_the_past_reports_keys_whose_lease_has_ended(store, cluster, capsys):
    store.put("{ended}kept", "1")
    revision = store.put("{ended}leased", "old", ttl=600).revision
    store.put("{ended}leased", "new")
    arguments = ["export", "--prefix", "{ended}", "--at", str(revision)]
    assert run(["--endpoints", cluster.endpoints, *arguments]) == 0
    output, errors = capsys.readouterr()
    assert [json.loads(line)["key"] for line in output.splitlines()] == ["{ended}kept"]
    assert "omitted 1 key" in errors


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"prefix": "s/", "only": revert_selection.WRITES}, "a/count a/gone a/new b/gone"),
        ({"prefix": "s/", "only": "restore"}, "a/gone b/gone"),
        ({"match": ["s/a/n*", "s/b/*"]}, "a/new b/gone"),
        ({"match": "s/a/*", "exclude": ["*/count"]}, "a/gone a/new"),
        ({"everything": True, "match": "*/b/*"}, "b/gone"),
    ],
)
async def test_revert_writes_only_selected_keys(kv, options, expected):
    await kv.put_many(dict.fromkeys(["s/a/gone", "s/b/gone", "s/a/count"], "1"))
    before = now()
    await kv.delete("s/a/gone")
    await kv.delete("s/b/gone")
    await kv.put_many({"s/a/count": "2", "s/a/new": "2"})
    mistaken = await values(kv, "s/")
    plan = await kv.revert(to=before, dry_run=True, **options)
    await kv.apply_revert(pickle.loads(pickle.dumps(plan)))
    differing = (await values(kv, "s/")).items() ^ mistaken.items()
    assert {key[2:].decode() for key, _ in differing} == set(expected.split())


@pytest.mark.parametrize("namespace", [{}, {"namespace": "all"}])
async def test_revert_of_everything_omits_the_keys_of_queues(kv, cluster, namespace):
    async with AsyncClient(cluster.endpoints, **namespace) as client:
        await client.put("plain", "1")
        await client.queue("jobs").put("first")
        before, backup = now(), io.BytesIO()
        await kv.backup(backup)
        await client.queue("jobs").put("second")
        await client.delete("plain")
        for target in ({"to": before}, {"from_backup": backup}):
            plan = await client.revert(everything=True, dry_run=True, **target)
            assert list(plan.steps()) == [("restore", b"plain", b"1")]


async def test_permanent_key_that_got_a_ttl_becomes_permanent_again(kv):
    good = await kv.put("permanent", "1")
    await kv.put("permanent", "1", ttl=500)
    plan = await kv.revert("permanent", to=good.revision, dry_run=True)
    await kv.put("permanent", "1", ttl=600)
    with pytest.raises(RevertConflict):
        await kv.apply_revert(plan)
    assert (await kv.revert("permanent", to=good.revision)).changed == 1
    assert (await kv.get("permanent")).lease == 0


async def test_revert_before_last_write_of_a_transaction_undoes_all_of_it(tmp_path):
    async with running_cluster(tmp_path, 1, options=FOUR) as cluster, cluster.client() as kv:
        written = await filled(kv, b"whole/", 8)
        async with kv.transaction() as t:
            for key in written:
                t.delete(key)
        (last,) = await kv.history(prefix="whole/", limit=1)
        await kv.revert(prefix="whole/", before=last.time)
        assert await values(kv, "whole/") == written


async def test_atomic_revert_conflicts_with_transfer_that_reaches_one_earlier_value(kv):
    await kv.put_many({"sum/a": "0", "sum/b": "0", "sum/c": "0"})
    before = now()
    await kv.put_many({"sum/a": "1", "sum/b": "-1"})
    plan = await kv.revert(prefix="sum/", to=before, dry_run=True)
    await kv.put_many({"sum/a": "0", "sum/c": "1"})
    with pytest.raises(RevertConflict):
        await kv.apply_revert(plan)
    assert sum(map(int, (await values(kv, "sum/")).values())) == 0


def test_command_shows_deletes_first_with_diff_and_skips_conflicts(kvorum, store, monkeypatch):
    store.put_many({"{d}a": "x\ny", "{d}b": b"\0\1"})
    arguments = ("revert", "--match", "{d}*", "--before", str(store.delete("{d}b").revision))
    store.put_many({"{d}a": "x\n\x1b", "{d}c": "new"})
    assert kvorum(*arguments, "--diff", "--dry-run").startswith(
        "delete\t{d}c\t(anonymous)\n  -new\n"
        "change\t{d}a\t(anonymous)\n   x\n  -\\x1b\n  +y\n"
        "restore\t{d}b\t(anonymous)\n  +(2 bytes)\n"
    )
    (step,) = kvorum.json(*arguments, "--diff", "--dry-run", "--only", "change")["keys"]
    assert (step["replaced"], step["value"]) == ("x\n\x1b", "x\ny")
    monkeypatch.setattr(sys, "stdin", Terminal("y\n", lambda: store.put("{d}a", "busy")))
    endpoints = ("--endpoints", kvorum.endpoints)
    assert run([*endpoints, *arguments, "--skip-conflicts", "--exclude", "*c"]) == 0
    assert [item.value for item in store.scan(prefix="{d}")] == [b"busy", b"\0\1", b"new"]


def test_unix_time_is_not_taken_for_a_revision_that_a_restore_skipped(store, tmp_path):
    saved, file, data = store.put("{epoch}", "saved"), tmp_path / "a.kvb", tmp_path / "data"
    with file.open("wb") as opened:
        store.backup(opened)
    port = free_ports(1)[0]
    options = ["--data", str(data), "--nodes", "1", "--base-port", str(port)]
    assert run(["backup", "restore", str(file), *options]) == 0
    try:
        assert up(data, *options[2:]).returncode == 0
        with Client(f"127.0.0.1:{port}", timeout=WAIT_TIMEOUT_SECONDS) as restored:
            restored.put("{epoch}", "new")
            for number in (1_800_000_000, 1_800_000_000_123):
                with pytest.raises(Compacted, match=r"write @1800000000$"):
                    restored.revert("{epoch}", to=number)
            assert (restored.revert("{epoch}", to=saved.revision)).changed == 1
    finally:
        run(["down", "--data", str(data)])
