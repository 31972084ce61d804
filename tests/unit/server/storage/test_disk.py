"""Behavior specific to the real disk (locks, errors) and the simulated disk (crashes)."""

import errno
import fcntl
import os
import subprocess
import sys
from pathlib import Path
from random import Random

import pytest

from kvorum_server.storage.disk import NoSpaceLeft
from kvorum_server.storage.errors import DirectoryInUse, DirectoryUnusable
from kvorum_server.storage.filedisk import FileDisk, LocalFile, ReadOnlyDisk
from tests.simulator.world.disk import SimulatedDisk

# --- The real disk ---


def test_directory_in_use_is_rejected(tmp_path: Path) -> None:
    first = FileDisk(tmp_path)
    with pytest.raises(DirectoryInUse) as rejection:
        FileDisk(tmp_path)
    assert str(tmp_path) in str(rejection.value)
    assert "\n" not in str(rejection.value)
    first.close()
    FileDisk(tmp_path).close()


def test_lock_excludes_other_processes_until_holder_exits(tmp_path: Path) -> None:
    program = (
        "import sys, pathlib; from kvorum_server.storage.filedisk import FileDisk; "
        "FileDisk(pathlib.Path(sys.argv[1])); print('held', flush=True); sys.stdin.read()"
    )
    command = [sys.executable, "-c", program, str(tmp_path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"held\n"
        with pytest.raises(DirectoryInUse):
            FileDisk(tmp_path)
        holder.kill()
    FileDisk(tmp_path).close()


def test_uncreatable_directory_error_has_path_and_reason(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"")
    with pytest.raises(DirectoryUnusable, match=r"file/data .*Not a directory.*make it writable"):
        FileDisk(tmp_path / "file" / "data")


def test_file_system_without_locks_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Some network file systems do not support locks."""

    def flock(descriptor: int, operation: int) -> None:
        raise OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))

    FileDisk(tmp_path).close()
    monkeypatch.setattr(fcntl, "flock", flock)
    for opened in (FileDisk, ReadOnlyDisk):
        with pytest.raises(
            DirectoryUnusable, match=r"not support file locks \(No locks available\); move the"
        ):
            opened(tmp_path)


def test_the_names_of_new_directories_are_synced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: list[int] = []
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.append(os.fstat(descriptor).st_ino))
    FileDisk(tmp_path / "data" / "log").close()
    assert synced == [tmp_path.stat().st_ino, (tmp_path / "data").stat().st_ino]
    FileDisk(tmp_path / "data" / "log").close()
    assert len(synced) == 2


@pytest.mark.skipif(os.geteuid() == 0, reason="root may write everywhere")
def test_unwritable_directory_error_has_reason(tmp_path: Path) -> None:
    tmp_path.chmod(0o500)
    with pytest.raises(DirectoryUnusable, match="Permission denied"):
        FileDisk(tmp_path)


def test_parents_are_created_and_subdirectories_are_not_listed(tmp_path: Path) -> None:
    disk = FileDisk(tmp_path / "deep" / "data")
    (tmp_path / "deep" / "data" / "directory").mkdir()
    assert disk.names() == []
    disk.close()


def test_write_to_full_disk_raises_no_space_left(full_disk: Path) -> None:
    file = LocalFile(os.open(full_disk / "file", os.O_RDWR | os.O_CREAT), full_disk / "file")
    with pytest.raises(NoSpaceLeft):
        file.write(0, b"x")
    file.close()


# --- The simulated disk ---


def survivors(content: bytes, *, synced: bool) -> set[bytes]:
    """Return the contents that 200 different crashes leave of `content`."""
    found = set()
    for seed in range(200):
        disk = SimulatedDisk(Random(seed))
        file = disk.create("a", len(content))
        file.sync()
        disk.sync_directory()
        file.write(0, content)
        if synced:
            file.sync()
        disk.crash()
        found.add(disk.open("a").read(0, len(content)))
    return found


def test_crash_keeps_synced_data() -> None:
    assert survivors(b"word", synced=True) == {b"word"}


def test_crash_loses_keeps_or_tears_unsynced_data() -> None:
    found = survivors(b"word", synced=False)
    assert {b"word", b"\0\0\0\0", b"wo\0\0", b"\0\0rd"} <= found
    assert all(
        byte in (0, whole) for left in found for byte, whole in zip(left, b"word", strict=True)
    )


def test_a_name_that_was_not_synced_may_vanish_or_stay() -> None:
    outcomes = set()
    for seed in range(50):
        disk = SimulatedDisk(Random(seed))
        disk.create("old", 1)
        disk.sync_directory()
        disk.rename("old", "new")
        disk.create("other", 1)
        disk.crash()
        outcomes.add(tuple(disk.names()))
    assert outcomes == {("old",), ("new",), ("old", "other"), ("new", "other")}


def test_failed_sync_loses_writes_although_next_sync_succeeds() -> None:
    disk = SimulatedDisk(Random(1))
    file = disk.create("a", 1)
    file.sync()
    disk.sync_directory()
    file.write(0, b"x")
    disk.fail_next_sync = True
    with pytest.raises(OSError, match="sync failure"):
        file.sync()
    file.sync()
    assert file.read(0, 1) == b"x"
    disk.crash()
    assert disk.open("a").read(0, 1) == b"\0"


def test_crash_is_deterministic_per_seed() -> None:
    def crashed(seed: int) -> bytes:
        disk = SimulatedDisk(Random(seed))
        disk.create("a", 100)
        disk.sync_directory()
        for position in range(10):
            disk.open("a").write(position * 10, b"0123456789")
        disk.crash()
        return disk.open("a").read(0, 100)

    assert crashed(7) == crashed(7)
    assert len({crashed(seed) for seed in range(10)}) > 1
