"""``--holding`` in scripts, with one partition and with several."""

import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum import Client
from kvorum_cli.exits import Exit
from kvorum_cli.fences import FENCES_VARIABLE
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, Cluster, reusable_cluster
from tests.kit.shell import KVORUM, Shell

PROGRAM = (*KVORUM, "--timeout", str(WAIT_TIMEOUT_SECONDS))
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
    monkeypatch.delenv(FENCES_VARIABLE, raising=False)


@pytest.mark.parametrize(
    ("line", "after"),
    [
        ("put k0 2 --ttl 1h", "21111111"),
        ("delete k0", "1111111"),
        ("delete --prefix k", ""),
        ("delete k0 --range-end k6", "11"),
        ("incr k1", "12111111"),
        ("cas k2 --expect 1 --set 2", "11211111"),
        ("txn --file all.txn", "22222222"),
    ],
)
def test_write_applies_only_while_the_lock_is_held(
    kvorum: Shell, monkeypatch: pytest.MonkeyPatch, line: str, after: str
) -> None:
    Path("all.txn").write_text("then\n" + "".join(f"put {key} 2\n" for key in BEFORE))
    with Client(kvorum.endpoints, timeout=WAIT_TIMEOUT_SECONDS) as kv:
        kv.put_many(BEFORE)
        with kv.lock("job", ttl=60) as lock:
            monkeypatch.setenv(FENCES_VARIABLE, str(lock.fence))
            kvorum(*line.split(), "--holding")
        assert b"".join(item.value for item in kv.scan(prefix="k")).decode() == after
        kv.put_many(BEFORE)
        assert "'job' is no longer held" in kvorum(*line.split(), "--holding", code=Exit.LOST)
        assert [item.value for item in kv.scan(prefix="k")] == [b"1"] * len(BEFORE)


@pytest.mark.parametrize("wrapper", ["lock", "elect", "queue pop"])
def test_background_child_writes_under_the_hold(kvorum: Shell, wrapper: str) -> None:
    team = ("--namespace", "team")
    if wrapper == "queue pop":
        kvorum(*team, "queue", "push", "work", "job")
    script = shlex.join([*PROGRAM, "put", "by", wrapper, "--holding"]) + " &"
    options = ("--ttl", "1m", "--wait-children")
    kvorum(*team, *wrapper.split(), "work", *options, "--", "sh", "-c", script)
    assert kvorum("get", "team/by") == f"{wrapper}\n"


def test_nested_write_needs_the_outer_lock(kvorum: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    write = ("lock", "inner", "--", *PROGRAM, "put", "--holding", "nested")
    with Client(kvorum.endpoints) as kv, kv.lock("outer", ttl=60) as outer:
        monkeypatch.setenv(FENCES_VARIABLE, str(outer.fence))
        kvorum(*write, "held")
    kvorum(*write, "lost", code=Exit.LOST)
    assert kvorum("get", "nested") == "held\n"


def test_holding_without_a_lock_is_rejected(kvorum: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "under 'kvorum lock'" in kvorum("put", "a", "1", "--holding", code=Exit.USAGE)
    monkeypatch.setenv(FENCES_VARIABLE, "7")
    assert "'7' is not a fence" in kvorum("put", "a", "1", "--holding", code=Exit.USAGE)
