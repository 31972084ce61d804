"""Bulk commands print their undo, which does not depend on the client's clock."""

import asyncio
import json
import os
import subprocess
import time

import pytest

from kvorum import Client, InvalidRequest, RevertConflict
from kvorum._kv.ranges.timeline import Timeline
from kvorum_cli.commands.undo_hint import range_prefix, shell_prefix
from kvorum_cli.main import run
from kvorum_cli.views.output import escape
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, reusable_cluster


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory):
    options = ["--partitions", "4", "--value-bytes-max", "3MiB", "--request-bytes-max", "4MiB"]
    with reusable_cluster(tmp_path_factory.mktemp("undo"), 1, options=options) as cluster:
        yield cluster


@pytest.fixture
def store(cluster):
    with Client(cluster.endpoints, namespace="team", timeout=WAIT_TIMEOUT_SECONDS) as kv:
        yield kv


@pytest.fixture
def undo_of(cluster, capsysbinary):
    """Run a command, and return the arguments that a shell makes of the printed undo."""

    def undo_of(*arguments):
        timeout = ["--timeout", str(WAIT_TIMEOUT_SECONDS)]
        options = ["--endpoints", cluster.endpoints, "--namespace", "team", *timeout]
        assert run([*options, *arguments]) == 0
        command = capsysbinary.readouterr().err.partition(b": kvorum ")[2]
        assert command.startswith(b"revert ")
        words = subprocess.check_output(["sh", "-c", rb"printf '%s\0' " + command])
        return [*map(os.fsdecode, words.split(b"\0")[:-1]), "--yes", *timeout]

    return undo_of


def test_common_prefix_ends_before_a_difference_or_a_zero_byte():
    assert shell_prefix(b"a/1", b"a/2") == shell_prefix(b"a/\0b", b"a/\0c") == b"a/"


def test_range_prefix_does_not_include_the_end():
    assert range_prefix(b"a/", b"a0") == range_prefix(b"a/1", b"a/3") == b"a/"


def values(store):
    return {item.key: item.value for item in store.scan()}


@pytest.mark.parametrize(
    ("prefix", "count"), [(b"{one}", 1100), (b"wide/", 1100), (b"-it's $HOME *\n\xff", 9)]
)
def test_undo_of_delete_lists_recreated_keys_and_fails(store, undo_of, capsysbinary, prefix, count):
    written = {prefix + b"%d" % number: b"old" for number in range(count)}
    store.put_many(written)
    undo = undo_of("delete", "--prefix", os.fsdecode(prefix))
    assert values(store) == {}
    store.put(prefix + b"0", "newer")
    assert run(undo) == 3
    assert f"conflict\t{escape(prefix)}0\n".encode() in capsysbinary.readouterr().out
    assert values(store) == {prefix + b"0": b"newer"}
    assert run([*undo, "--skip-conflicts"]) == 0
    assert f"reverted {count - 1} keys".encode() in capsysbinary.readouterr().out
    assert values(store) == written | {prefix + b"0": b"newer"}


@pytest.mark.parametrize("keys", [("app/a", "app/b"), ("a", "z")])
def test_undo_of_import_and_range_delete_restores_the_state(store, undo_of, tmp_path, keys):
    store.put(keys[0], "old")
    file = tmp_path / "keys"
    file.write_text("".join(json.dumps({"key": key, "value": "new"}) + "\n" for key in keys))
    for command in (("import", str(file)), ("delete", keys[0], "--range-end", keys[1])):
        assert run(undo_of(*command)) == 0
        assert values(store) == {keys[0].encode(): b"old"}


def test_undo_of_delete_restores_keys_with_their_remaining_ttl(store, undo_of):
    for number in range(20):
        store.put(f"session/{number}", "", ttl=3600)
    undo = undo_of("delete", "--prefix", "session/")
    assert run([*undo, "--without-ttl"]) == 0
    assert values(store) == {}
    assert run(undo) == 0
    remaining = [store.lease_info(item.lease).remaining for item in store.scan()]
    assert len(remaining) == 20
    assert all(3500 < seconds < 3600 for seconds in remaining)


def test_put_from_a_file_uses_the_raised_limit(cluster, store, tmp_path):
    file = tmp_path / "value"
    file.write_bytes(bytes(3 << 20))
    options = ["--endpoints", cluster.endpoints, "--timeout", str(WAIT_TIMEOUT_SECONDS)]
    assert run([*options, "put", "team/large", "--file", str(file)]) == 0
    assert len(store.get("large").value) == 3 << 20


def test_undo_restores_a_value_that_is_too_large_for_a_transaction(store, undo_of):
    store.put_many({f"large/{number}": "" for number in range(9)})
    written = store.put("large/3", bytes(3 << 20), ttl=3600)
    expected = values(store)
    undo = undo_of("delete", "--prefix", "large/")
    outdated = store.revert("large/3", to=written.revision, dry_run=True)
    assert run(undo) == 0
    assert values(store) == expected
    assert store.get("large/3").lease
    store.put("large/3", "newer")
    with pytest.raises(RevertConflict):
        store.apply_revert(outdated)


@pytest.mark.parametrize(("prefix", "count"), [("{atomic}", 1100), ("spread/", 30)])
async def test_prefix_delete_is_one_revision_or_transaction(kv, undo_of, prefix, count):
    stem = f"team/{prefix}".encode()
    await kv.put_many({stem + b"%d" % number: "" for number in range(count)})
    await asyncio.to_thread(undo_of, "delete", "--prefix", prefix)
    timeline = await Timeline.of(kv._caller, stem, stem + b"~", None, "test")
    deletes = [
        change.author.transaction or (group, change.item.mod_revision)
        for group in await timeline.now()
        async for change in timeline.changes(group)
        if not change.item.version
    ]
    assert deletes == deletes[:1] * count


@pytest.mark.parametrize("error", [-3600, 3600])
def test_wrong_client_clock_affects_only_ages(store, undo_of, monkeypatch, error):
    store.put("clock/a", "old")
    real = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: real() + error * 10**9)
    assert run(undo_of("delete", "--prefix", "clock/")) == 0
    assert values(store) == {b"clock/a": b"old"}
    with pytest.raises(InvalidRequest, match="replace the age") as rejection:
        store.revert(prefix="clock/", to="0s ago")
    store.revert(prefix="clock/", to=str(rejection.value).split()[-1], dry_run=True)
    with pytest.raises(InvalidRequest, match="replace the age"):
        store.revert(prefix="clock/", before="0s ago")


def test_hint_of_import_states_that_new_keys_with_a_ttl_stay(cluster, tmp_path, capsys):
    file = tmp_path / "keys"
    file.write_text(json.dumps({"key": "imported", "value": "", "ttl": 3600}))
    options = ["--endpoints", cluster.endpoints, "--timeout", str(WAIT_TIMEOUT_SECONDS)]
    assert run([*options, "import", str(file)]) == 0
    assert ", except for new keys with a TTL: kvorum revert" in capsys.readouterr().err


def test_revert_from_a_backup_needs_an_option_only_if_a_key_with_a_ttl_differs(
    kvorum, store, tmp_path
):
    store.put_many({"app/a": "old", "app/b": "old"})
    store.put("app/session", "old", ttl=3600)
    backup = str(tmp_path / "backup.kvb")
    store.backup(backup)
    command = ("revert", "--namespace", "team", "--prefix", "app/", "--from-backup", backup)

    store.delete("app/a")
    store.put("app/session", "old", ttl=7200)
    store.put("app/newer", "", ttl=3600)
    assert "reverted 1 key" in kvorum(*command, "--yes")

    store.delete_range(prefix="app/")
    for option in ("--yes", "--dry-run"):
        error = kvorum(*command, option, code=5)
        assert "app/session" in error
        assert "--without-ttl" in error
    with pytest.raises(InvalidRequest, match="with_ttl=False"):
        store.revert(prefix="app/", from_backup=backup)
    assert values(store) == {}

    assert "reverted 1 key" in kvorum(*command, "--yes", "--exclude", "app/[bs]*")
    assert "skip\tapp/session" in kvorum(*command, "--yes", "--without-ttl")
    assert values(store) == {b"app/a": b"old", b"app/b": b"old"}
