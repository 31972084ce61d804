"""Opening a data directory with corrupt state: quarantine, or an error with the reason."""

import errno
import os
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from kvorum_server.config.options import Config
from kvorum_server.events import Appended, Bootstrapped, Ticked
from kvorum_server.node import state_opening
from kvorum_server.node.state_opening import is_state_damage, open_state, record_corruption
from kvorum_server.storage.data_directory import open_log, recorded_corruption
from kvorum_server.storage.errors import (
    DirectoryUnusable,
    DiskFailure,
    EngineDamage,
    IncompleteDirectory,
    StateBeyondRepair,
    StateDamaged,
    StorageError,
)
from kvorum_server.storage.recovery import Recovered
from kvorum_server.storage.rocksdb import RocksEngine
from kvorum_server.storage.rows import DamagedRows
from kvorum_server.storage.wal import WriteAheadLog
from tests.simulator.world.disk import SimulatedDisk
from tests.unit.server.multigroup.manager_setup import bootstrap_record

CORRUPTION = EngineDamage("read", "/data/state", "Corruption: block checksum mismatch")
CONTRADICTION = DamagedRows(1, "no event row holds revision 7")
BAD_SECTOR = "IO error: While pread offset 0 len 8192: s/000030.sst: Input/output error"


class Directory:
    """The data directory of a newly bootstrapped node, with its log on a simulated disk."""

    def __init__(self, path: Path, identities: tuple[int, ...] = (11, 22, 33)) -> None:
        self.config = Config(data=path)
        self.disk = SimulatedDisk(Random(1))
        self.moved: list[Path] = []
        wal, recovered = WriteAheadLog.open(
            self.disk, segment_bytes=64 * 1024, new_identity=lambda: 11
        )
        engine, manager = open_state(self.config, recovered, self._record_quarantine)
        effects = manager.turn(0, [Bootstrapped(bootstrap_record(identities))])
        assert effects.append is not None
        wal.append(effects.append.records)
        wal.sync()
        manager.turn(1, [Appended(effects.append.number), Ticked(1 << 40)])
        engine.flush()
        engine.close()
        wal.close()

    def _record_quarantine(self, damage: StorageError, destination: Path) -> None:
        if destination is not None:
            self.moved.append(destination)

    def open(self, recovered: Recovered | None = None) -> RocksEngine:
        """Reopen the state."""
        engine, _ = open_state(self.config, recovered or self.recovered(), self._record_quarantine)
        return engine

    def recovered(self) -> Recovered:
        """Return the state recovered from the log."""
        wal, recovered = WriteAheadLog.open(
            self.disk, segment_bytes=64 * 1024, new_identity=lambda: 11
        )
        wal.close()
        return recovered


@pytest.mark.parametrize(
    ("error", "damaged"),
    [
        (CORRUPTION, True),
        (EngineDamage("open", "s", "IO error: No such file or directory: 12.sst"), True),
        (EngineDamage("open", "s", "it has rows but no format number"), True),
        (EngineDamage("flush", "s", "IO error: No space left on device"), False),
        (EngineDamage("read", "s", BAD_SECTOR), True),
        (EngineDamage("read", "s", "While pread: s/9.sst: Bad message"), True),
        (EngineDamage("read", "s", "While pread: s/9.sst: Structure needs cleaning"), True),
        (EngineDamage("flush", "s", "IO error: While fsync: s/9.sst: Input/output error"), False),
        (StateDamaged(1, 5, 9), True),
        (DamagedRows(1, "a meta row of 3 bytes"), True),
        (DiskFailure("cannot sync the write-ahead log", "Input/output error"), False),
    ],
)
def test_errors_are_classified_as_state_corruption(error: StorageError, damaged: bool) -> None:
    assert is_state_damage(error) == damaged


def test_healthy_state_is_not_quarantined(tmp_path: Path) -> None:
    directory = Directory(tmp_path)
    directory.open().close()
    assert directory.moved == []
    assert recorded_corruption(tmp_path / "state") == ""


def test_corruption_found_at_runtime_is_quarantined_at_next_start(tmp_path: Path) -> None:
    directory = Directory(tmp_path)
    record_corruption(directory.config, CONTRADICTION)
    engine = directory.open()
    assert directory.moved == [tmp_path / "quarantine-state-1"]
    note = (tmp_path / "quarantine-state-1/damage.txt").read_text()
    assert note == f"{CONTRADICTION}\n"
    assert list(tmp_path.glob("quarantine-state-1/*.sst")), "the old files are kept"
    engine.close()
    record_corruption(directory.config, CONTRADICTION)
    directory.open().close()
    assert directory.moved[1:] == [tmp_path / "quarantine-state-2"]


def test_read_error_that_does_not_recur_keeps_the_state_once(tmp_path: Path) -> None:
    directory = Directory(tmp_path)
    record_corruption(directory.config, CORRUPTION)
    directory.open().close()
    assert directory.moved == []
    assert recorded_corruption(tmp_path / "state") == ""
    record_corruption(directory.config, CORRUPTION)
    directory.open().close()
    assert directory.moved == [tmp_path / "quarantine-state-1"]


@pytest.mark.parametrize("found", [(), ("lost+found",)])
def test_a_state_that_is_not_mounted_stops_the_start(tmp_path: Path, found: tuple[str]) -> None:
    directory = Directory(tmp_path)
    state, away = tmp_path / "state", tmp_path / "away"
    state.rename(away)
    state.mkdir()
    for name in found:
        (state / name).mkdir()
    with pytest.raises(
        IncompleteDirectory, match=r"state is empty; check that the correct disk"
    ) as error:
        directory.open()
    assert [path.name for path in state.iterdir()] == list(found)
    assert directory.moved == []
    (state / "damage.txt").write_text("lost\n")  # as the message advises
    assert f"echo lost > {state / 'damage.txt'}" in str(error.value)
    directory.open().close()
    assert directory.moved == [tmp_path / "quarantine-state-1"]


def test_a_crash_leaves_no_state_directory_that_is_empty(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = Directory(tmp_path)
    record_corruption(directory.config, CONTRADICTION)

    def interrupted(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(state_opening, "RocksEngine", interrupted)
    with pytest.raises(KeyboardInterrupt):
        directory.open()
    monkeypatch.undo()
    directory.open().close()
    assert directory.moved == [tmp_path / "quarantine-state-1"]


def test_corrupt_state_on_separate_mount_is_quarantined_in_place(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = Directory(tmp_path)
    state, rename = tmp_path / "state", os.rename

    def mounted(source: Path, target: Path) -> None:
        if Path(source) == state:
            raise OSError(errno.EBUSY, "Device or resource busy")
        rename(source, target)

    monkeypatch.setattr(os, "rename", mounted)
    for number in (1, 2):
        record_corruption(directory.config, CONTRADICTION)
        directory.open().close()
        assert directory.moved[-1] == state / f"quarantine-state-{number}"
        assert "no event row" in (directory.moved[-1] / "damage.txt").read_text()
        assert (directory.moved[-1] / "CURRENT").exists(), "the old files are kept"
    assert recorded_corruption(tmp_path / "state") == ""


def test_interrupted_creation_of_the_database_is_not_corruption(tmp_path: Path) -> None:
    (tmp_path / "state").mkdir()
    (tmp_path / "state/CURRENT").write_text("MANIFEST-000001\n")
    assert Directory(tmp_path).moved == []


def test_files_that_do_not_open_are_moved(tmp_path: Path) -> None:
    directory = Directory(tmp_path)
    for manifest in (tmp_path / "state").glob("MANIFEST-*"):
        manifest.write_bytes(b"nonsense")
    directory.open().close()
    assert directory.moved == [tmp_path / "quarantine-state-1"]


@pytest.mark.parametrize("note", [b"", b"\0" * 17, b"\xff\xfe"])
def test_torn_identity_file_is_rewritten(tmp_path: Path, note: bytes) -> None:
    directory = Directory(tmp_path)
    (tmp_path / "state/identity.txt").write_bytes(note)
    directory.open().close()
    assert directory.moved == []
    assert (tmp_path / "state/identity.txt").read_text() == f"{11:016x}\n"


def test_permission_error_is_reported_as_unusable_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = Directory(tmp_path)
    (tmp_path / "log").mkdir()

    def reject(path: Path) -> None:
        raise PermissionError(13, "Permission denied", str(path))

    for name in ("iterdir", "exists"):
        with monkeypatch.context() as patch:
            patch.setattr(Path, name, reject)
            with pytest.raises(DirectoryUnusable, match="state as data directory: Permission"):
                directory.open()
            with pytest.raises(DirectoryUnusable, match="Permission denied"):
                open_log(tmp_path, segment_bytes=1 << 16, new_identity=lambda: 1, may_join=True)


def test_disk_failure_is_not_corruption(tmp_path: Path) -> None:
    directory = Directory(tmp_path)
    record_corruption(
        directory.config, DiskFailure("cannot sync the write-ahead log", "Input/output error")
    )
    assert recorded_corruption(tmp_path / "state") == ""
    running = directory.open()
    with pytest.raises(StorageError, match="in use"):
        directory.open()
    running.close()
    assert directory.moved == []


def test_without_another_voter_nothing_is_moved(tmp_path: Path) -> None:
    directory = Directory(tmp_path, identities=(11,))
    recovered = directory.recovered()
    cut = {
        group: replace(replica, log_start=(5, 1), checkpoint_index=5)
        for group, replica in recovered.replicas.items()
    }
    with pytest.raises(StateBeyondRepair, match="no other voter has the state of group 0") as error:
        directory.open(replace(recovered, replicas=cut))
    assert "restore a backup" in str(error.value)
    assert directory.moved == []
    assert (tmp_path / "state").is_dir()
