"""Tests that the repair guide quotes and explains every fatal error message of a node."""

import re
from pathlib import Path

import pytest

from kvorum_server.state_machine import UnknownLevel
from kvorum_server.storage import errors
from kvorum_server.storage.rows import DamagedRows
from kvorum_server.transport.listener import PortInUse
from kvorum_server.types import Entry, EntryKind

PAGE = Path(__file__).resolve().parents[3] / "docs/operate/repair.md"
TEXT = PAGE.read_text(encoding="utf-8")

SAMPLES: tuple[errors.StorageError, ...] = (
    errors.DirectoryInUse("data"),
    errors.DirectoryUnusable("data", "permission denied"),
    errors.DiskTooFull("data", 17),
    errors.IncompleteDirectory("data/state holds the state of a node, but data/log has no log"),
    errors.LogNotMovable("data/log", "data/quarantine-1/log"),
    errors.DirectoryGone("data/log"),
    errors.NewerFormat("0000000000000001.wal", 3, 2),
    errors.WalDamage("0000000000000001.wal", 640, "the segment is missing"),
    errors.DiskFailure("cannot sync the write-ahead log", "input/output error"),
    errors.EngineDamage("read", "data/state", "Corruption: block checksum mismatch"),
    errors.StateDamaged(1, 2, 3),
    errors.StateBeyondRepair(errors.StateDamaged(1, 2, 3), 1),
    DamagedRows(1, "no event row holds revision 7"),
    UnknownLevel(1, Entry(5, 1, EntryKind.COMMANDS, 0, 9, b"")),
    PortInUse("cannot listen on 127.0.0.1:7400: the port is in use"),
)

NEVER_SHOWN = {errors.CorruptRecord, errors.EarlierDamage}
"""Errors that are always caught, and reported with the message of another."""


def rows() -> list[re.Pattern[str]]:
    """Return the first column of the message table as regular expressions."""
    _, _, section = TEXT.partition("## Messages")
    section, _, _ = section.partition("\n## ")
    shown = re.findall(r"^\| `([^`]+)` \|", section, re.MULTILINE)
    return [re.compile(re.escape(text).replace(r"\.\.\.", ".*")) for text in shown]


@pytest.mark.parametrize("error", SAMPLES, ids=lambda error: type(error).__name__)
def test_every_fatal_message_is_documented(error: errors.StorageError) -> None:
    found = [row for row in rows() if row.match(str(error))]
    assert found, f"{PAGE.name} does not explain: {error}"


def test_every_documented_message_exists() -> None:
    for row in rows():
        assert any(row.match(str(error)) for error in SAMPLES), row.pattern


def test_every_fatal_error_class_has_sample() -> None:
    explained = {type(error) for error in SAMPLES} | NEVER_SHOWN
    assert set(errors.StorageError.__subclasses__()) <= explained
