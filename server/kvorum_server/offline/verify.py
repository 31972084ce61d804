"""``kvorum-server verify``: checks the data directory of a stopped node for corruption.

The check changes no data, name or timestamp, and works on a read-only mount. It fails if a running
node holds the log's lock, because a log that is being written would appear corrupt.
"""

import argparse
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from google.protobuf import text_format
from google.protobuf.message import DecodeError

from kvorum_proto.files.user_files import expand_home
from kvorum_proto.peer_pb2 import Bootstrap
from kvorum_server.config.errors import ConfigError
from kvorum_server.config.options import Config
from kvorum_server.offline import ToolOptions
from kvorum_server.offline.log_check import LogCheck, newest_configuration
from kvorum_server.offline.report import DirectoryReport, Findings, ReplicaReport
from kvorum_server.offline.row_check import RowCheck
from kvorum_server.state_machine import parse_batch
from kvorum_server.storage.data_directory import (
    DAMAGE_FILE,
    LOG_DIRECTORY,
    STATE_DIRECTORY,
    recorded_corruption,
)
from kvorum_server.storage.engine import Engine, space_prefix
from kvorum_server.storage.errors import EngineDamage
from kvorum_server.storage.filedisk import ReadOnlyDisk
from kvorum_server.storage.record import entry_checksum
from kvorum_server.storage.recovery import RecoveredReplica
from kvorum_server.storage.rocksdb import RocksEngine
from kvorum_server.storage.state_files import mirrored
from kvorum_server.types import Configuration, Entry, EntryKind, GroupId

BAR_CELLS = 30

Progress = Callable[[str, int, int], None]
"""A callback that receives a label, the amount done, and the total (0 if unknown)."""

_FILE_AND_OFFSET = re.compile(r"(\d+\.sst) offset (\d+)")


def main(arguments: Sequence[str]) -> int:
    """Run ``kvorum-server verify``. Return 0 on success, or 1 if corruption was found."""
    options = ToolOptions("verify", "Check a data directory without changing it.")
    options.add_argument(
        "--data", type=expand_home, required=True, help="Directory of a stopped node."
    )
    options.add_argument(
        "--output", choices=("text", "json"), default="text", help="Format of the report. [text]"
    )
    options.add_argument(
        "--entry",
        type=parse_entry_position,
        metavar="GROUP:INDEX",
        help="Show one entry of the log instead.",
    )
    given = options.parse_args(arguments)
    if given.entry is not None:
        print(show_entry(given.data, *given.entry))
        return 0
    report = verify(given.data, _bar if sys.stderr.isatty() else _no_progress)
    print(report.as_json() if given.output == "json" else report.as_text())
    return 0 if report.is_clean else 1


def parse_entry_position(word: str) -> tuple[GroupId, int]:
    """Parse ``GROUP:INDEX``.

    >>> parse_entry_position("1:17")
    (1, 17)
    """
    match = re.fullmatch(r"([0-9]{1,9}):([0-9]{1,18})", word)
    if match is None:
        raise argparse.ArgumentTypeError(f"{word!r} must be GROUP:INDEX, for example 1:17")
    return int(match[1]), int(match[2])


def _no_progress(what: str, done: int, count: int) -> None:
    """Show nothing."""


def _bar(what: str, done: int, count: int) -> None:
    filled = BAR_CELLS * done // count if count else 0
    bar = f"[{'=' * filled}{' ' * (BAR_CELLS - filled)}] {done} of {count}" if count else f"{done}"
    end = "\r\x1b[K" if count and done == count else ""
    print(f"\r\x1b[K{what} {bar}{end}", end="", file=sys.stderr, flush=True)


def verify(data: Path, progress: Progress) -> DirectoryReport:
    """Check `data` for corruption.

    The write-ahead log is checked first. It lists the replicas, their spaces, and the log index
    that each replica's rows must have reached. If the log is corrupt, the rows are still read to
    verify their checksums.

    Raise ConfigError if `data` is not a data directory, DirectoryInUse if a node is running on it,
    or NewerFormat if the data needs a newer release.
    """
    with _log_of(data) as disk:
        report = DirectoryReport(str(data))
        check = _check_log(disk, report, progress)
        replicas = list(check.replicas.values())
        report.groups = [_group_report(replica) for replica in replicas]
        _check_state(data, check, report, progress)
        return report


def show_entry(data: Path, group: GroupId, index: int) -> str:
    """Return one decoded entry as text, with the checksum that ``recover --skip-entry`` needs.

    This works on the readable part of a corrupt log. Raise ConfigError if the log does not contain
    the entry, and otherwise the same errors as :func:`verify`.
    """
    with _log_of(data) as disk:
        findings = Findings()
        check = LogCheck(findings, [])
        check.run(disk, lambda done, count: None)
        held = check.reading.entries.get(group, [])
        entry = next((entry for entry in held if entry.index == index), None)
        if entry is None:
            available = f"{held[0].index} to {held[-1].index}" if held else "none"
            raise ConfigError(
                f"the write-ahead log has no entry {index} of group {group}; available entries: "
                f"{available}"
            )
        file, offset = check.locations[group, index]
        damage = [f"damage: {finding.line()}" for finding in findings.kept]
        return "\n".join([*_entry_lines(group, entry, f"{file}, write at byte {offset}"), *damage])


@contextmanager
def state_of(data: Path) -> Iterator[Engine]:
    """Open the RocksDB database of a stopped node in read-only mode, and yield it. Raise
    EngineDamage if it cannot be opened.

    If the data directory `data` contains no database, yield an empty temporary database instead.
    """
    if not _has_state(data / STATE_DIRECTORY):
        with (
            TemporaryDirectory(prefix="kvorum-") as scratch,
            closing(RocksEngine(Path(scratch), Config())) as empty,
        ):
            yield empty
        return
    with mirrored(data / STATE_DIRECTORY) as engine:
        yield engine


@contextmanager
def _log_of(data: Path) -> Iterator[ReadOnlyDisk]:
    if not (data / LOG_DIRECTORY).is_dir():
        raise ConfigError(f"{data} is not the data directory of a node: it has no {LOG_DIRECTORY}/")
    with closing(ReadOnlyDisk(data / LOG_DIRECTORY)) as disk:
        yield disk


def _check_log(disk: ReadOnlyDisk, report: DirectoryReport, progress: Progress) -> LogCheck:
    check = LogCheck(report.findings, report.notes)
    check.run(disk, lambda done, count: progress("log segments", done, count))
    if not check.files and report.is_clean:
        raise ConfigError(
            f"{disk.path} contains no write-ahead log files, so no node was ever started with this "
            "directory; check --data"
        )
    state = check.reading.state
    report.identity = f"{state.identity:016x}"
    report.boot = state.boot
    if state.bootstrap is not None:
        try:
            report.cluster_id = Bootstrap.FromString(state.bootstrap).cluster_id.hex()
        except DecodeError:
            report.findings.add(LOG_DIRECTORY, None, "the bootstrap record does not parse")
    report.segments = check.used_segments
    report.spare_segments = len(check.files) - check.used_segments
    report.writes = check.reading.writes
    report.entries = check.entries
    report.records = dict(check.records)
    return check


def _group_report(replica: RecoveredReplica) -> ReplicaReport:
    configuration = newest_configuration(replica)
    start = replica.log_start[0]
    return ReplicaReport(
        group=replica.group,
        replica=replica.replica,
        space=replica.space,
        term=replica.hard_state.term,
        vote=replica.hard_state.vote,
        commit=replica.hard_state.commit,
        applied=None,
        checkpoint=replica.checkpoint_index,
        log_first=start + 1,
        log_last=start + len(replica.entries),
        voters=list(configuration.voters),
        outgoing=list(configuration.outgoing),
        learners=list(configuration.learners),
        skipped=sorted(replica.skipped),
        state_lost=replica.state_lost,
    )


# --- The state ---


def _check_state(data: Path, check: LogCheck, report: DirectoryReport, progress: Progress) -> None:
    directory = data / STATE_DIRECTORY
    if not _has_state(directory):
        for replica in check.replicas.values():
            if replica.checkpoint_index and not replica.state_lost:
                report.findings.add(
                    STATE_DIRECTORY,
                    None,
                    "the state is missing, but the log records a checkpoint of group "
                    f"{replica.group} at entry {replica.checkpoint_index}",
                )
        return
    noted = recorded_corruption(directory)
    if noted:
        report.findings.add(f"{STATE_DIRECTORY}/{DAMAGE_FILE}", None, noted)
    try:
        with state_of(data) as engine:
            _check_spaces(engine, check, report, progress)
    except EngineDamage as damage:
        _report_engine_error(damage, report.findings)


def _has_state(directory: Path) -> bool:
    return directory.is_dir() and any(directory.iterdir())


def _check_spaces(
    engine: Engine, check: LogCheck, report: DirectoryReport, progress: Progress
) -> None:
    """Check each replica's rows against its log. For other rows, verify only the checksums."""
    spaces = {replica.space: replica for replica in check.replicas.values()}
    groups = {group.group: group for group in report.groups}
    for space in sorted({*spaces, *engine.spaces()}):
        replica = spaces.get(space)
        try:
            if replica is not None and not replica.state_lost:
                rows = RowCheck(engine, replica, report.findings)
                rows.run(_group_progress(replica.group, progress))
                group = groups[replica.group]
                group.rows = dict(rows.counts)
                group.applied = rows.meta.index if rows.meta is not None else 0
                continue
            rows_read = sum(1 for _ in engine.scan(space_prefix(space), space_prefix(space + 1)))
            # If the log yields no replicas, it is unknown which spaces are in use.
            if replica is None and check.replicas:
                report.notes.append(
                    f"{rows_read} rows with key prefix {space} belong to no replica (they are "
                    "from an incomplete snapshot or a replaced state); the next start deletes "
                    "them"
                )
        except EngineDamage as damage:
            _report_engine_error(damage, report.findings)


def _group_progress(group: GroupId, progress: Progress) -> Callable[[int], None]:
    return lambda done: progress(f"rows of group {group}", done, 0)


def _report_engine_error(damage: EngineDamage, findings: Findings) -> None:
    """Add `damage` to `findings`, with the file and offset if its message contains them."""
    place = _FILE_AND_OFFSET.search(damage.reason)
    reason = damage.reason.replace(damage.directory, STATE_DIRECTORY).strip()
    if place is None:
        findings.add(STATE_DIRECTORY, None, reason)
    else:
        findings.add(f"{STATE_DIRECTORY}/{place[1]}", int(place[2]), reason)


# --- One entry ---


def _entry_lines(group: GroupId, entry: Entry, place: str) -> Iterator[str]:
    yield f"group     {group}"
    yield f"index     {entry.index}"
    yield f"term      {entry.term}"
    yield f"kind      {entry.kind.name.lower()}"
    yield f"stamp     {entry.stamp} ms of log time"
    yield f"level     {entry.level}"
    yield f"payload   {len(entry.payload)} bytes"
    yield f"checksum  {entry_checksum(entry):08x}"
    yield f"place     {place}"
    yield from _contents(entry)


def _contents(entry: Entry) -> Iterator[str]:
    try:
        match entry.kind:
            case EntryKind.COMMANDS:
                for position, submission in enumerate(parse_batch(entry.payload)):
                    text = text_format.MessageToString(submission, as_one_line=True)
                    yield f"command   {position}: {text}"
            case EntryKind.CONFIGURATION:
                configuration = Configuration.decode(entry.payload)
                text = text_format.MessageToString(configuration.to_proto(), as_one_line=True)
                yield f"members   {text}"
            case EntryKind.NO_OP:
                yield "contents  none: a new leader's first entry"
    except DecodeError:
        yield f"contents  do not parse; the entry is applied as a no-op: {entry.payload!r}"
