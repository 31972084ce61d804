"""Fenced writes in scripts, with one partition and with several."""

import os
import re
import shlex
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from kvorum import Client, Lock, unfenced
from kvorum._kv.fences.inherited import FENCES_VARIABLE, MARKERS_VARIABLE
from kvorum_cli.exits import Exit
from kvorum_cli.main import run
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, Cluster, reusable_cluster
from tests.kit.shell import KVORUM, Shell

PROGRAM = (*KVORUM, "--timeout", str(WAIT_TIMEOUT_SECONDS))
OPT_OUT = "pass --no-holding, or run 'unset KVORUM_FENCES'"
BEFORE = {f"k{number}": "1" for number in range(8)}


@pytest.fixture(scope="module", params=["1", "4"])
def cluster(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Cluster]:
    options = ["--partitions", request.param]
    with reusable_cluster(tmp_path_factory.mktemp("holding"), options=options) as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def in_temporary_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(FENCES_VARIABLE, "")


@pytest.fixture
def kv(kvorum: Shell) -> Iterator[Client]:
    with Client(kvorum.endpoints, timeout=WAIT_TIMEOUT_SECONDS) as kv:
        yield kv


@contextmanager
def inherited(lock: Lock) -> Iterator[None]:
    """Hold `lock` during the block, and leave its fence in the environment."""
    with unfenced():  # the commands run in this process
        lock.acquire()
    os.environ[FENCES_VARIABLE] = f"{os.environ[FENCES_VARIABLE]} {lock.fence}"
    try:
        yield
    finally:
        lock.release()


def state_of(kv: Client) -> list[object]:
    values = [(item.key, item.value) for item in kv.scan(prefix="k")]
    jobs = [(job.value, job.state) for job in kv.queue("work").jobs()]
    return [
        values,
        jobs,
        kv.queue("work").counts().paused,
        kv.counter("{striped}", mode="striped").get(),
    ]


def prepare(kv: Client, line: str) -> list[str]:
    """Write the state that the command `line` changes, and return its arguments."""
    Path("all.txn").write_text("then\n" + "".join(f"put {key} 2\n" for key in BEFORE))
    Path("keys.env").write_text("".join(f"{key}=2\n" for key in BEFORE))
    kv.counter("{striped}", mode="striped").set(1)
    (kv.queue("work").pause if "resume" in line else kv.queue("work").resume)()
    kv.put("k0", "0")
    kv.put_many(BEFORE)
    revision = kv.get("k0").mod_revision
    return line.format(job=kv.queue("work").put("job", delay=3600), revision=revision).split()


WRITES = [
    "put k0 2 --ttl 1h",
    "delete k0",
    "delete --prefix k",
    "delete k0 --range-end k6",
    "incr k1",
    "cas k2 --expect 1 --set 2",
    "txn --file all.txn",
    "counter add k3",
    "counter set k3 5",
    "counter add {{striped}} --striped",
    "counter set {{striped}} 5 --striped",
    "queue push work other",
    "queue remove work {job}",
    "queue retry work {job}",
    "queue clear work --yes",
    "queue pause work",
    "queue resume work",
    "import keys.env",
    "revert k0 --before {revision} --yes",
]


@pytest.mark.parametrize("line", WRITES)
@pytest.mark.rotated(after=len(WRITES))
def test_write_applies_only_while_the_lock_is_held(kvorum: Shell, kv: Client, line: str) -> None:
    def changes(*options: str, code: int = 0) -> bool:
        with unfenced():  # the client inherits the fence too
            arguments = prepare(kv, line)
        before = state_of(kv)
        outputs.append(kvorum(*arguments, *options, code=code))
        return state_of(kv) != before

    outputs: list[str] = []
    with inherited(kv.lock("job", ttl=60)):
        assert changes()
        assert changes("--holding")
    assert not changes("--holding", code=Exit.LOST)
    assert "'job' is no longer held" in outputs[-1]
    assert not changes(code=Exit.LOST)
    assert re.search(f"'job' is no longer held.*{OPT_OUT}", outputs[-1])
    assert changes("--no-holding")


@pytest.mark.parametrize("options", [(), ("--holding",)])
def test_delete_in_batches_is_fenced(kvorum: Shell, kv: Client, options: tuple[str, ...]) -> None:
    keys = {f"many/{number}": "" for number in range(1500)}
    kv.put_many(keys)
    with inherited(kv.lock("job", ttl=60)):
        kvorum("delete", "--prefix", "many/", *options)
    assert kv.count(prefix="many/") == 0
    with unfenced():
        kv.put_many(keys)
    kvorum("delete", "--prefix", "many/", *options, code=Exit.LOST)
    assert kv.count(prefix="many/") == len(keys)


@pytest.mark.parametrize(
    ("lock_of", "default_code"),
    [
        (lambda kv: kv.election("job").campaign("me"), Exit.LOST),
        (lambda kv: kv.read_write_lock("job").write(), Exit.LOST),
        (lambda kv: kv.read_write_lock("job").read(), Exit.OK),
        (lambda kv: kv.semaphore("job", permits=2).permit(), Exit.OK),
    ],
    ids=["leadership", "write lock", "read lock", "permit"],
)
def test_only_exclusive_holds_fence_by_default(kvorum: Shell, kv: Client, lock_of, default_code):
    with inherited(lock_of(kv)):
        kvorum("put", "a", "1")
    kvorum("put", "a", "1", code=default_code)
    kvorum("put", "a", "1", "--holding", code=Exit.LOST)


@pytest.mark.parametrize(
    ("wrapper", "default_code"), [("lock", Exit.LOST), ("elect", Exit.LOST), ("queue pop", Exit.OK)]
)
@pytest.mark.rotated(after=3)
def test_script_writes_under_the_hold_and_a_daemon_outlives_it(
    kvorum: Shell, monkeypatch: pytest.MonkeyPatch, wrapper: str, default_code: int
) -> None:
    team = ("--namespace", "team")
    if wrapper == "queue pop":
        kvorum(*team, "queue", "push", "work", "job")
    put = shlex.join([*PROGRAM, "put", wrapper, "1"])
    script = f'echo "${FENCES_VARIABLE}" > fences; {put} && {put} --holding &'
    options = ("--ttl", "1m", "--wait-children")
    kvorum(*team, *wrapper.split(), "work", *options, "--", "sh", "-c", script)
    assert kvorum.json("get", f"team/{wrapper}")["version"] == 2
    monkeypatch.setenv(FENCES_VARIABLE, Path("fences").read_text())
    kvorum("put", "late", "1", code=default_code)
    kvorum("put", "late", "1", "--holding", code=Exit.LOST)


def test_grouped_job_fences_its_script_by_default(
    kvorum: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    kvorum("queue", "push", "grouped", "job", "--group", "Größe $(id)\n")
    put = shlex.join([*PROGRAM, "put", "early", "1"])
    script = f'echo "${FENCES_VARIABLE}" > fences; printf %s "$KVORUM_JOB_GROUP" > group; {put}'
    kvorum("queue", "pop", "grouped", "--ttl", "1m", "--", "sh", "-c", script)
    assert kvorum("get", "early") == "1\n"
    assert Path("group").read_text() == "Größe $(id)\n"
    monkeypatch.setenv(FENCES_VARIABLE, Path("fences").read_text())
    assert "the job of 'grouped' is no longer held" in kvorum("put", "late", "1", code=Exit.LOST)
    kvorum("put", "late", "1", "--no-holding")


def test_daemon_that_acquires_the_same_lock_again_may_write(kvorum: Shell, kv: Client) -> None:
    with inherited(kv.lock("job", ttl=60)):
        pass
    kvorum("lock", "job", "--", *PROGRAM, "put", "a", "1")
    assert kv.get("a")


def test_lock_of_another_cluster_fences_only_that_cluster(
    kvorum: Shell, kv: Client, tmp_path: Path
) -> None:
    with reusable_cluster(tmp_path, 1) as other, Client(other.endpoints) as there:
        with inherited(there.lock("job", ttl=60)):
            assert "acquire it there" in kvorum("put", "a", "1", "--holding", code=Exit.REFUSED)
        kvorum("put", "copied/a", "1")
        mirror = ["mirror", kvorum.endpoints, other.endpoints, "--prefix", "copied/", "--once"]
        assert run(mirror) == Exit.LOST
        assert OPT_OUT.encode() in kvorum.capture.readouterr().err
        assert run([*mirror, "--holding"]) == Exit.LOST
        assert there.get("copied/a") is None
        assert run([*mirror, "--no-holding"]) == Exit.OK
        assert there.get("copied/a")


def test_nested_write_needs_the_outer_lock(kvorum: Shell, kv: Client) -> None:
    write = ("lock", "inner", "--", *PROGRAM, "put", "nested")
    with inherited(kv.lock("outer", ttl=60)):
        kvorum(*write, "held")
    kvorum(*write, "lost", code=Exit.LOST)
    assert kvorum("get", "nested") == "held\n"


def test_invalid_variable_rejects_only_fenced_writes(
    kvorum: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(FENCES_VARIABLE, "7")
    assert "or pass --no-holding" in kvorum("put", "a", "1", code=Exit.USAGE)
    assert "not a list of fences" in kvorum("put", "a", "1", "--holding", code=Exit.USAGE)
    kvorum("put", "a", "2", "--no-holding")
    assert kvorum("get", "a") == "2\n"


def test_holding_without_a_lock_is_rejected(kvorum: Shell) -> None:
    assert "under 'kvorum lock'" in kvorum("put", "a", "1", "--holding", code=Exit.USAGE)


WRITER = """
import sys, threading, kvorum

def write():
    try:
        kv.put(sys.argv[1], "1")
    except kvorum.LockLost as error:
        print(error)

with kvorum.Client(timeout=60) as kv:
    thread = threading.Thread(target=write)
    thread.start()
    thread.join()
"""


def test_every_thread_of_a_python_program_is_fenced(kvorum: Shell, kv: Client) -> None:
    def write(key: str) -> str:
        variables = os.environ | {"KVORUM_ENDPOINTS": kvorum.endpoints}
        return subprocess.check_output(
            [sys.executable, "-c", WRITER, key], env=variables, text=True
        )

    with inherited(kv.lock("job", ttl=60)):
        assert write("held") == ""
    assert "unset KVORUM_FENCES" in write("released")
    with unfenced():
        assert (bool(kv.get("held")), kv.get("released")) == (True, None)


@pytest.mark.parametrize(
    ("command_code", "is_elsewhere", "code"),
    [(0, False, Exit.OK), (1, False, Exit.LOST), (0, True, Exit.LOST)],
)
def test_daemon_is_free_only_where_it_sees_that_its_command_has_succeeded(
    kvorum: Shell, monkeypatch: pytest.MonkeyPatch, command_code: int, is_elsewhere: bool, code: int
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", os.getcwd())
    script = f"printenv {FENCES_VARIABLE} {MARKERS_VARIABLE} > variables; exit {command_code}"
    kvorum("lock", "deploy", "--", "sh", "-c", script, code=command_code)
    assert len(list(Path().glob("kvorum-fence-*"))) == command_code
    fences, markers = Path("variables").read_text().splitlines()
    monkeypatch.setenv(FENCES_VARIABLE, fences)
    monkeypatch.setenv(MARKERS_VARIABLE, markers)
    if is_elsewhere:
        monkeypatch.setattr(socket, "gethostname", lambda: "another machine")
    kvorum("put", "daemon", "1", code=code)


@pytest.mark.parametrize("wrapper", ["lock", "elect"])
def test_nested_command_is_rejected_instead_of_waiting_for_itself(
    kvorum: Shell, wrapper: str
) -> None:
    inner = shlex.join([*PROGRAM, wrapper, "nested", "--", "touch", "ran"])
    kvorum(wrapper, "nested", "--", "sh", "-c", f"{inner} 2> error", code=Exit.REFUSED)
    assert "would wait for itself" in Path("error").read_text()
    assert not Path("ran").exists()
