"""export, import, ls, du, history and the TTL options, on a real node with several partitions."""

import io
import json
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum import AsyncClient, Client
from kvorum_cli.commands.browse import usage_by_prefix
from kvorum_cli.commands.export import Expiries
from kvorum_cli.commands.key_files import INCOMPLETE_LINE, FileEntry
from kvorum_cli.commands.progress import progress_bar
from kvorum_cli.main import cli, run
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, Cluster, reusable_cluster
from tests.kit.shell import Shell


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("keys")
    with reusable_cluster(directory, 1, options=["--partitions", "3"]) as cluster:
        yield cluster


@pytest.fixture
def store(cluster: Cluster) -> Iterator[Client]:
    with Client(cluster.endpoints, timeout=WAIT_TIMEOUT_SECONDS) as client:
        yield client


def test_export_and_import_keep_bytes_ttls_and_shared_leases(
    kvorum: Shell, store: Client, tmp_path: Path
) -> None:
    plain = {b"old/%d" % n: b"%d" % n for n in range(600)} | {b"old/\xff\n": bytes(range(256))}
    store.put_many(plain)
    lease = store.grant_lease(900)
    for n in range(12):
        store.put(f"old/own/{n}", "", ttl=1000 * (n + 1))
        store.put(f"old/shared/{n}", "", lease=lease)
    file = str(tmp_path / "keys.jsonl")
    assert kvorum("export", file, "--prefix", "old/") == f"exported 625 keys to {file}\n"
    assert "--force" in kvorum("export", file, code=5)
    store.put("new/0", "replaced")
    command = ("import", file, "--strip-prefix", "old/", "--add-prefix", "new/")
    assert kvorum.json(*command, "--dry-run") == {"keys": 625, "existing": 1, "dry_run": True}
    assert store.count(prefix="new/") == 1
    assert kvorum(*command) == "imported 625 keys\n"
    copies = {b"old/" + item.key[4:]: item for item in store.scan(prefix="new/")}
    assert {key: item.value for key, item in copies.items() if not item.lease} == plain
    for n in range(12):
        copy = copies[b"old/own/%d" % n]
        assert 0 <= 1000 * (n + 1) - store.lease_info(copy.lease, of_key=copy.key).ttl < 100
    (shared,) = {item.lease for item in store.scan(prefix="new/shared/")}
    assert 800 < store.lease_info(shared).ttl <= 900
    assert store.revoke_lease(shared) == 12


def test_shared_lease_gets_the_first_ttl_of_its_label(
    kvorum: Shell, store: Client, tmp_path: Path
) -> None:
    file = tmp_path / "keys.jsonl"
    entries = [{"key": str(ttl), "value": "", "ttl": ttl, "lease": "x"} for ttl in (900, 100)]
    file.write_text(json.dumps(entries))
    kvorum("import", str(file))
    assert store.lease_info(store.get("100").lease).ttl == 900


async def test_export_omits_expired_key_but_keeps_refreshed_key(kv: AsyncClient) -> None:
    lease = await kv.grant_lease(100)
    await kv.put("expired", "1", lease=lease)
    await kv.put("refreshed", "1", ttl=100)
    items = [item async for item in kv.scan()]
    await kv.revoke_lease(lease)
    await kv.put("refreshed", "2", ttl=1000)
    (entry,) = await Expiries(kv).entries(items)
    assert entry == FileEntry(b"refreshed", b"1", pytest.approx(1000, abs=100))


@pytest.mark.parametrize(
    "bad", [{"key": 5}, {"key": "k" * 9000}, {"value": "v" * 1_700_000}, {"ttl": 0.01}], ids=list
)
def test_bad_last_line_on_standard_input_writes_nothing(
    kvorum: Shell, store: Client, bad: dict[str, object], monkeypatch: pytest.MonkeyPatch
) -> None:
    lines = [{"key": str(n), "value": ""} for n in range(600)] + [{"key": "z", "value": "", **bad}]
    data = "\n".join(map(json.dumps, lines)).encode()
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(data)))
    assert "standard input, line 601: " in kvorum("import", "-", code=2)
    assert store.count() == 0


def test_import_reads_scan_output(kvorum: Shell, store: Client, tmp_path: Path) -> None:
    store.put(b"\xfe", b"\xff")
    (tmp_path / "scan").write_text(kvorum("scan", "-o", "json"), encoding="utf-16")
    kvorum("import", str(tmp_path / "scan"), "--namespace", "copy")
    assert store.get(b"copy/\xfe").value == b"\xff"


def test_import_of_truncated_export_writes_nothing(
    kvorum: Shell, store: Client, tmp_path: Path
) -> None:
    store.put_many(dict.fromkeys("abc", "1"))
    lines = kvorum("export").splitlines(keepends=True)
    assert list(map(json.loads, lines)) == [
        {"key": "a", "value": "1", "export": "first"},
        {"key": "b", "value": "1"},
        {"key": "c", "value": "1", "export": "last"},
    ]
    (tmp_path / "cut").write_text("".join(lines[:2]))
    command = ("import", str(tmp_path / "cut"), "--add-prefix", "new/")
    assert "line 2: the export is truncated" in kvorum(*command, code=2)
    assert store.count(prefix="new/") == 0
    assert kvorum(*command, "--allow-partial") == "imported 2 keys\n"


def test_consul_folder_without_flags_needs_format(
    kvorum: Shell, store: Client, tmp_path: Path
) -> None:
    file = tmp_path / "kv.json"
    file.write_text('[{"key": "shop/", "value": ""}, {"key": "shop/host", "value": "ZGIx"}]')
    assert "base64" in kvorum("import", str(file), code=2)
    kvorum("import", str(file), "--format", "consul", "--strip-prefix", "shop/")
    assert [(item.key, item.value) for item in store.scan()] == [(b"host", b"db1")]


def test_import_accepts_the_export_of_an_empty_range(kvorum: Shell, tmp_path: Path) -> None:
    kvorum("export", str(tmp_path / "empty"))
    assert kvorum("import", str(tmp_path / "empty")) == "imported 0 keys\n"


def test_import_of_a_lease_without_ttl_needs_an_option(
    kvorum: Shell, store: Client, tmp_path: Path
) -> None:
    store.put("plain", "")
    store.put("session", "", ttl=600)
    (tmp_path / "scan").write_text(kvorum("scan", "-o", "json"))
    command = ("import", str(tmp_path / "scan"), "--add-prefix", "new/")
    assert "--leased skip" in kvorum(*command, code=2)
    assert store.count(prefix="new/") == 0
    for choice, keys in (("skip", [b"plain"]), ("permanent", [b"plain", b"session"])):
        kvorum(*command, "--leased", choice)
        assert {item.key[4:]: item.lease for item in store.scan(prefix="new/")} == dict.fromkeys(
            keys, 0
        )


def test_failed_export_leaves_no_file_and_marks_a_pipe(kvorum: Shell, tmp_path: Path) -> None:
    reserved = ("--prefix", "\0")
    kvorum("export", str(tmp_path / "keys"), *reserved, code=5)
    assert not list(tmp_path.iterdir())
    assert run(["--endpoints", kvorum.endpoints, "export", *reserved]) == 5
    assert kvorum.capture.readouterr().out.decode() == INCOMPLETE_LINE


@pytest.mark.parametrize(("file", "output"), [("-", INCOMPLETE_LINE), ("keys", "")])
def test_terminated_export_leaves_no_file_and_marks_a_pipe(
    tmp_path: Path, file: str, output: str
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.settimeout(WAIT_TIMEOUT_SECONDS)
        command = [sys.executable, "-m", "kvorum", "export", file, "--timeout", "600"]
        command += ["--endpoints", f"127.0.0.1:{silent.getsockname()[1]}"]
        with (
            subprocess.Popen(command, stdout=subprocess.PIPE, cwd=tmp_path, text=True) as process,
            silent.accept()[0],
        ):
            process.terminate()
            assert (process.stdout.read(), process.wait()) == (output, 143)
    assert not list(tmp_path.iterdir())


def test_python_module_exports_silently_into_closed_pipe(cluster: Cluster, store: Client) -> None:
    store.put("large", "x" * 1_000_000)
    command = [sys.executable, "-u", "-m", "kvorum", "export", "--endpoints", cluster.endpoints]
    command += ["--timeout", str(WAIT_TIMEOUT_SECONDS)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdout.read(15) == b'{"key": "large"'
        process.stdout.close()
        assert (process.stderr.read(), process.wait()) == (b"", 141)


def test_progress_bar_is_drawn_only_if_not_hidden(monkeypatch: pytest.MonkeyPatch) -> None:
    class Terminal(io.StringIO):
        def isatty(self) -> bool:
            return True

    monkeypatch.setenv("TERM", "xterm")
    for hidden in (False, True):
        monkeypatch.setattr(sys, "stderr", terminal := Terminal())
        with cli.make_context("kvorum", []), progress_bar("importing", hidden=hidden) as show:
            show("7 keys", 1, 2)
        assert ("7 keys" in terminal.getvalue()) != hidden


def test_ls_and_du_group_and_escape_keys(kvorum: Shell, store: Client) -> None:
    store.put_many({"a/b/1": "12345", "a/b/2": "", "a/c": "1", "top": "", "z\x1b\n/x": ""})
    assert kvorum("ls") == "a/\ntop\nz\\x1b\\n/\n"
    assert kvorum("ls", "a/") == "a/b/\na/c\n"
    assert kvorum.json("ls", "--after", "a/", "--limit", "1") == {"key": "top", "is_prefix": False}
    assert kvorum("du") == "3\t19\ta/\n1\t5\tz\\x1b\\n/\n5\t27\ttotal\n"
    assert kvorum.json("du", "a/", "--depth", "0") == {"prefix": "a/", "keys": 3, "bytes": 19}
    assert "--delimiter is empty" in kvorum("ls", "--delimiter", "", code=2)


async def test_du_lists_inner_prefixes_first(kv: AsyncClient) -> None:
    await kv.put_many({"a::b::c::d": "", "a::e": "", "f::g": ""})
    found = [(one.prefix, one.keys) async for one in usage_by_prefix(kv.scan(), b"", b"::", 2)]
    assert found == [(b"a::b::", 1), (b"a::", 2), (b"f::", 1), (b"", 3)]


def test_history_lists_versions_of_deleted_key(kvorum: Shell, store: Client) -> None:
    put, deleted = store.put("past", "a\n").revision, store.delete("past").revision
    time, put_time = (one.time.isoformat(timespec="microseconds") for one in store.history("past"))
    lines = [f"{deleted}\tdelete\t\t{time}", f"{put}\tput\ta\\n\t{put_time}"]
    assert kvorum("history", "past").splitlines() == lines
    long = kvorum("history", "past", "--long")
    assert long.startswith(f"{deleted}\t{time}\t(anonymous)\tdelete\tpast\n")
    origin = {"key": "past", "time": time, "user": None, "expired": False}
    versions = [{"revision": deleted, "kind": "delete", **origin}]
    expected = {"key": "past", "versions": versions, "more": True}
    assert kvorum.json("history", "past", "--limit", "1") == expected
    assert "not found" in kvorum("history", "never", code=1)


def test_cas_and_incr_set_keep_and_remove_ttl(kvorum: Shell, store: Client) -> None:
    kvorum("incr", "n", "--ttl", "500")
    lease = store.get("n").lease
    assert store.lease_info(lease, of_key="n").ttl == 500
    assert "--no-keep-ttl" in kvorum("cas", "n", "--expect", "1", "--set", "2", code=5)
    kvorum("cas", "n", "--expect", "0", "--set", "2", code=3)
    kvorum("cas", "n", "--expect", "1", "--set", "2", "--keep-ttl")
    assert store.get("n").lease == lease
    kvorum("cas", "n", "--expect", "2", "--set", "3", "--ttl", "700")
    assert store.lease_info(store.get("n").lease, of_key="n").ttl == 700
    kvorum("cas", "n", "--expect", "3", "--set", "4", "--no-keep-ttl")
    assert store.get("n").lease == 0


def test_only_an_explicit_range_deletes_all_later_keys(
    kvorum: Shell, store: Client, tmp_path: Path
) -> None:
    file = tmp_path / "txn"
    store.put_many(dict.fromkeys("abc", ""))
    for statement in ('delete prefix ""', 'delete from ""', "delete from b"):
        file.write_text(f"then\n{statement}")
        kvorum("txn", "--file", str(file), code=2)
    for start, end in (("", "c"), ("a", "")):
        assert "is empty" in kvorum("delete", start, "--range-end", end, code=2)
    assert kvorum("scan", "--from", "b", "--keys-only") == "b\nc\n"
    assert kvorum("scan", "--from", "b", "--count") == "2\n"
    for statement, left in (("delete from b onward", 1), ("delete all keys", 0)):
        file.write_text(f"then\n{statement}")
        kvorum("txn", "--file", str(file))
        assert store.count() == left


def test_mirror_rejects_an_empty_prefix_with_overwrite(cluster: Cluster, capsys) -> None:
    assert run(["mirror", cluster.endpoints, cluster.endpoints, "--prefix", "", "--overwrite"]) == 2
    assert "--prefix is empty" in capsys.readouterr().err


def test_queue_list_reports_whether_it_continues(kvorum: Shell) -> None:
    for name in ("mail", "mail", "pictures"):
        kvorum("queue", "push", name, "job")
    for arguments, field in (((), "queues"), (("mail",), "jobs")):
        for limit, count, more in (("1", 1, True), ("2", 2, False), ("0", 2, False)):
            listed = kvorum.json("queue", "list", *arguments, "--limit", limit)
            assert (len(listed[field]), listed["more"]) == (count, more)
    for name in ("mail", "pictures"):
        kvorum("queue", "clear", name, "--yes")


def test_queue_pop_delays_a_failed_job_by_default(kvorum: Shell) -> None:
    kvorum("queue", "push", "mail", "malformed")
    started = time.monotonic()
    kvorum("queue", "pop", "mail", "--", "false", code=1)
    assert kvorum("queue", "pop", "mail") == "malformed\n"
    assert time.monotonic() - started >= 1


def test_history_folds_a_prefix_delete_and_filters(kvorum, store):
    for number in range(12):
        store.put(f"{{fold}}/{number}", "")
    revision = str(store.delete_range(prefix="{fold}/").revision)
    command = ("history", "--prefix", "{fold}", "--since", revision)
    first, _, *fields = kvorum(*command, "--fold").split("\t")
    assert [first, *fields] == [revision, "(anonymous)", "delete", "{fold}/*", "(12 keys)\n"]
    assert len(kvorum(*command).splitlines()) == len(kvorum.json(*command)["versions"]) == 12
    assert "no matching change" in kvorum(*command, "--author", "ada", code=1)
    assert "is after until" in kvorum(*command, "--until", "1", code=5)


def test_ring_encodes_a_binary_key_in_json(kvorum):
    result = kvorum.json("ring", "\udcff")
    assert (result["key"], result["key_encoding"]) == ("/w==", "base64")
    assert kvorum.json("ring", "é")["key"] == "é"


def test_env_file_round_trips_through_a_prefix(kvorum: Shell, tmp_path: Path) -> None:
    file = tmp_path / ".env"
    file.write_text("export B=it's $5\nA=1 # one\n")
    command = ("import", str(file), "--add-prefix", "env/")
    assert "line 1: sh and python-dotenv read the value of B" in kvorum(*command, code=2)
    assert "imported 2 keys" in kvorum(*command, "--env-reader", "dotenv")
    scan = ("scan", "--prefix", "env/", "--env")
    assert "--env-reader" in kvorum(*scan, code=5)
    assert kvorum(*scan, "--env-reader", "dotenv") == "A='1'\nB='it\\'s $5'\n"
    assert "no key matches" in kvorum("scan", "--prefix", "typo/", "--env", code=1)
    file.write_text("B=2\nA=1\n")
    file = file.rename(tmp_path / "SHOP.ENV")
    assert "imported 2 keys" in kvorum("import", str(file))
    properties = file.rename(tmp_path / "shop.properties")
    assert "--format env" in kvorum("import", str(properties), code=2)
    assert "imported 2 keys" in kvorum("import", str(properties), "--format", "env")
    kvorum("put", "env/db/host", "db1")
    assert "env/db/host" in kvorum("scan", "--prefix", "env/", "--match", "*/db/*", "--env", code=5)
    assert "cannot be combined" in kvorum("scan", "--env", "--keys-only", code=2)


@pytest.mark.parametrize("line", ["put k 2", "get k", "get missing", "incr k", "scan --prefix k"])
def test_key_command_imports_no_other_feature(cluster: Cluster, store: Client, line: str) -> None:
    store.put("k", "1")
    words = [*line.split(), "--endpoints", cluster.endpoints, "--timeout", "30"]
    program = (
        "import sys\nfrom kvorum_cli.main import run\n"
        f"code = run({words!r})\nprint(*sys.modules)\nsys.exit(code)"
    )
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=False
    )
    assert done.returncode == (1 if line == "get missing" else 0), done.stderr
    modules = set(done.stdout.splitlines()[-1].split())
    assert "kvorum._key_client" in modules
    assert not modules & {"kvorum._client", "kvorum._recipes", "kvorum._types.status"}


def test_get_prints_the_remaining_ttl_only_on_request(kvorum: Shell, store: Client) -> None:
    store.put("session", "ada", ttl=3600)
    store.put("user", "ada")
    assert 3000 < int(kvorum("get", "session", "--ttl")) <= 3600
    detailed = kvorum.json("get", "session", "--ttl")
    assert 3000 < detailed.pop("ttl") <= 3600
    assert detailed == kvorum.json("get", "session")
    assert kvorum("get", "user", "--ttl") == "none\n"
    assert kvorum.json("get", "user", "--ttl")["ttl"] is None
    assert "not found" in kvorum("get", "absent", "--ttl", code=1)
    for option in ("--raw", "--at=1", "--stale=0"):
        assert "cannot be combined" in kvorum("get", "session", "--ttl", option, code=2)


def test_timeout_variable_limits_requests_unless_the_option_is_given(capsys, monkeypatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        command = ["--endpoints", f"127.0.0.1:{silent.getsockname()[1]}", "get", "a"]
        monkeypatch.setenv("KVORUM_TIMEOUT", "50ms")
        assert run(command) == 4
        assert "0.05 s" in capsys.readouterr().err
        monkeypatch.setenv("KVORUM_TIMEOUT", "soon")
        assert run(command) == 2
        assert "KVORUM_TIMEOUT is invalid" in capsys.readouterr().err
        assert run([*command, "--timeout", "70ms"]) == 4
        assert "0.07 s" in capsys.readouterr().err


def test_timeout_variable_does_not_limit_the_wait_for_a_job(kvorum: Shell, monkeypatch) -> None:
    kvorum("queue", "push", "later", "job", "--delay", "2.5s")
    monkeypatch.setenv("KVORUM_TIMEOUT", "2s")
    assert kvorum("queue", "pop", "later") == "job\n"
