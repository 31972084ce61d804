"""Quarantine of a corrupt log and its state, including interrupted moves."""

import errno
import os
from pathlib import Path

import pytest

from kvorum_server.storage.data_directory import (
    OpenLog,
    must_join,
    open_log,
    quarantine,
    quarantines,
)
from kvorum_server.storage.errors import DirectoryInUse, DirectoryUnusable, LogNotMovable, WalDamage
from kvorum_server.storage.record import BootstrapRecord

DAMAGE = WalDamage("0000000000000002.wal", 640, "a write that was durable cannot be read")


class PowerFailure(Exception):
    """Simulates the end of the process."""


def directory(data: Path, label: str = "old") -> Path:
    (data / "log").mkdir(parents=True)
    (data / "log/0000000000000001.wal").write_text(f"log of {label}")
    (data / "state").mkdir()
    (data / "state/000001.sst").write_text(f"state of {label}")
    return data


def contents(folder: Path) -> dict[str, str]:
    return {
        str(path.relative_to(folder)): path.read_text()
        for path in folder.rglob("*")
        if path.is_file()
    }


OLD = {"log/0000000000000001.wal": "log of old", "state/000001.sst": "state of old"}
NOTE = {"damage.txt": f"{DAMAGE.found}\n"}


def test_everything_is_moved_and_nothing_is_lost(tmp_path: Path) -> None:
    data = directory(tmp_path)
    assert quarantines(data) == []
    folder = quarantine(data, DAMAGE)
    assert folder == data / "quarantine-1"
    assert contents(folder) == OLD | NOTE
    assert [path.name for path in data.iterdir()] == ["quarantine-1"]


def test_each_corruption_gets_its_own_quarantine(tmp_path: Path) -> None:
    for number in range(1, 12):
        directory(tmp_path, str(number))
        assert quarantine(tmp_path, DAMAGE).name == f"quarantine-{number}"
    assert [folder.name for folder in quarantines(tmp_path)][-2:] == [
        "quarantine-10",
        "quarantine-11",
    ]
    assert contents(tmp_path / "quarantine-3")["log/0000000000000001.wal"] == "log of 3"


def test_a_log_without_a_state_is_moved_as_well(tmp_path: Path) -> None:
    (tmp_path / "log").mkdir()
    assert contents(quarantine(tmp_path, DAMAGE)) == NOTE
    assert (tmp_path / "quarantine-1/log").is_dir()


@pytest.mark.parametrize("steps", range(12))
def test_a_crash_between_any_two_steps_is_finished_by_the_next_start(
    tmp_path: Path, steps: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = directory(tmp_path)
    left = steps

    def with_power_failure(call: object) -> object:
        def step(*arguments: object) -> object:
            nonlocal left
            if left == 0:
                raise PowerFailure
            left -= 1
            return call(*arguments)  # type: ignore[operator]

        return step

    with monkeypatch.context() as patch:
        for name in ("rename", "fsync"):
            patch.setattr(os, name, with_power_failure(getattr(os, name)))
        try:
            quarantine(data, DAMAGE)
        except PowerFailure:
            assert set(OLD.values()) <= set(contents(data).values()), "nothing is ever lost"
    if (data / "log").exists():
        # The next start finds the same corruption in the same log.
        assert quarantine(data, DAMAGE) == data / "quarantine-1"
    assert [path.name for path in data.iterdir()] == ["quarantine-1"]
    assert contents(data / "quarantine-1") == OLD | NOTE


def test_other_names_are_not_quarantines(tmp_path: Path) -> None:
    for name in ("quarantine-0", "quarantine-x", "quarantine", "quarantine-1.old"):
        (tmp_path / name).mkdir()
    (tmp_path / "quarantine-7").write_text("a file")
    assert quarantines(tmp_path) == []
    assert quarantines(tmp_path / "missing") == []


# --- Opening ---


def opened(data: Path, *, may_join: bool, identity: int = 7) -> OpenLog:
    return open_log(data, segment_bytes=4096, new_identity=lambda: identity, may_join=may_join)


@pytest.fixture
def damaged(tmp_path: Path) -> Path:
    """Return a member's data directory with a flipped bit in a durable write."""
    found = opened(tmp_path, may_join=False)
    found.log.append([BootstrapRecord(b"certificate")])
    found.log.sync()
    found.log.claim()
    found.log.sync()
    found.close()
    path = tmp_path / "log/0000000000000001.wal"
    content = bytearray(path.read_bytes())
    content[200] ^= 1
    path.write_bytes(content)
    return tmp_path


def test_corrupt_node_that_may_join_restarts_with_new_identity(damaged: Path) -> None:
    before = (damaged / "log/0000000000000001.wal").read_bytes()
    found = opened(damaged, may_join=True, identity=8)
    assert found.recovered.fresh
    assert found.recovered.identity == 8
    assert found.damage is not None
    assert found.moved_to == damaged / "quarantine-1"
    assert (found.moved_to / "log/0000000000000001.wal").read_bytes() == before
    assert must_join(damaged, found.recovered)
    found.close()
    again = opened(damaged, may_join=True, identity=9)
    assert (again.damage, again.recovered.identity) == (None, 8), "quarantined once"
    assert must_join(damaged, again.recovered), "until it belongs to a cluster"
    again.log.append([BootstrapRecord(b"certificate")])
    again.log.sync()
    again.close()
    member = opened(damaged, may_join=True)
    assert not must_join(damaged, member.recovered)
    member.close()


def test_corrupt_node_that_cannot_join_is_left_unchanged(damaged: Path) -> None:
    before = contents_as_bytes(damaged)
    with pytest.raises(WalDamage, match="start the node with --join"):
        opened(damaged, may_join=False)
    assert contents_as_bytes(damaged) == before
    with pytest.raises(WalDamage):
        opened(damaged, may_join=False)


def contents_as_bytes(folder: Path) -> dict[str, bytes]:
    return {str(path): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_healthy_or_new_directory_is_not_quarantined(tmp_path: Path) -> None:
    found = opened(tmp_path, may_join=True)
    assert found.recovered.fresh
    assert not must_join(tmp_path, found.recovered), "a new node may bootstrap a cluster"
    with pytest.raises(DirectoryInUse):
        opened(tmp_path, may_join=True)
    found.close()
    assert quarantines(tmp_path) == []


def test_corrupt_log_on_separate_mount_is_moved_by_operator(
    damaged: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rename = os.rename

    def mounted(source: Path, target: Path) -> None:
        if Path(source).parent == damaged:
            raise OSError(errno.EBUSY, "Device or resource busy")
        rename(source, target)

    (damaged / "state").mkdir(exist_ok=True)
    (damaged / "state/1.sst").write_text("rows")
    monkeypatch.setattr(os, "rename", mounted)
    for _ in range(2):
        with pytest.raises(
            LogNotMovable, match=r"move its files to .*/quarantine-1/log, then start"
        ):
            opened(damaged, may_join=True)
    assert (damaged / "state/quarantine-1/1.sst").read_text() == "rows"
    (damaged / "quarantine-1/log").mkdir()
    for path in (damaged / "log").iterdir():
        rename(path, damaged / "quarantine-1/log" / path.name)
    found = opened(damaged, may_join=True, identity=8)
    assert must_join(damaged, found.recovered)
    found.close()


def test_failed_move_is_reported_and_can_be_retried(
    damaged: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "rename", full)
    with pytest.raises(DirectoryUnusable, match="No space left on device"):
        opened(damaged, may_join=True)
    monkeypatch.undo()
    found = opened(damaged, may_join=True, identity=8)
    assert found.recovered.identity == 8
    found.close()
