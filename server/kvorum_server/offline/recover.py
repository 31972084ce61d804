"""``kvorum-server recover``: repairs a stopped node by appending records to its write-ahead log.

The command has two operations:

- Skip a log entry that crashes the server whenever it is applied.
- Create a new cluster from this node after most other nodes are permanently lost (see
  ``new_cluster.py``).

Both operations change nothing until all checks have passed, and take effect with a single atomic
write. The second operation may also have to replace the node's database with a salvaged one
(``salvage.py``), and a corrupt log with a derived one (``log_rebuild.py``).
"""

import re
import secrets
import time
from argparse import ArgumentTypeError, Namespace
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from kvorum_proto.files.user_files import expand_home
from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_server.offline import ToolError, ToolOptions
from kvorum_server.offline.new_cluster import force_new_cluster
from kvorum_server.offline.stopped_node import stopped_node, write_records
from kvorum_server.offline.verify import state_of
from kvorum_server.storage.record import EntrySkipped, entry_checksum
from kvorum_server.storage.rows import MetaRow
from kvorum_server.types import Entry, EntryKind, GroupId

CLUSTER_ID_BYTES = 16


@dataclass(frozen=True, slots=True)
class EntryName:
    """Identifies a log entry by its group, its index and its ``entry_checksum``."""

    group: GroupId
    index: int
    checksum: int

    @classmethod
    def parse(cls, word: str) -> EntryName:
        """Parse ``GROUP:INDEX:CHECKSUM``.

        >>> EntryName.parse("1:17:00c0ffee")
        EntryName(group=1, index=17, checksum=12648430)
        """
        match = re.fullmatch(r"([0-9]{1,9}):([0-9]{1,18}):([0-9a-fA-F]{8})", word)
        if match is None:
            raise ArgumentTypeError(
                f"{word!r} must be GROUP:INDEX:CHECKSUM, as shown by 'kvorum-server verify --entry'"
            )
        return cls(int(match[1]), int(match[2]), int(match[3], 16))


def main(arguments: Sequence[str]) -> int:
    given = _parse_arguments(arguments)
    if given.skip_entry is not None:
        skip_entry(given.data, given.skip_entry)
        print(
            f"entry {given.skip_entry.index} of group {given.skip_entry.group} will be skipped; "
            "do the same on EVERY other node that has the group, then start them"
        )
        return 0

    def confirm(warning: str) -> str:
        print(warning)
        if given.yes is not None:
            return str(given.yes)
        return _prompt("Type the cluster id to continue: ")

    cluster_id = secrets.token_bytes(CLUSTER_ID_BYTES)
    revision = time.time_ns() // 1000  # exceeds the old revisions; see `new_cluster.recovery`
    # At the prompt, the operator reads what is lost before confirming.
    may_lose_rows = given.accept_loss or given.yes is None
    instructions = force_new_cluster(
        given.data, confirm, cluster_id, revision, donors=given.also, may_lose_rows=may_lose_rows
    )
    print(instructions)
    return 0


def _parse_arguments(arguments: Sequence[str]) -> Namespace:
    options = ToolOptions(
        "recover",
        "Skip an entry that cannot be applied, or create a new cluster from one survivor.",
    )
    options.add_argument(
        "--data", type=expand_home, required=True, help="Directory of a stopped node."
    )
    what = options.add_mutually_exclusive_group(required=True)
    what.add_argument(
        "--skip-entry",
        type=EntryName.parse,
        metavar="GROUP:INDEX:CHECKSUM",
        help="Apply this entry as a no-op. Run the same command on EVERY node that has the group.",
    )
    what.add_argument(
        "--force-new-cluster",
        action="store_true",
        help="Create a new cluster from this node's data, after a majority is lost PERMANENTLY or "
        "all nodes have returned to disk snapshots.",
    )
    options.add_argument(
        "--yes",
        metavar="CLUSTER_ID",
        help="Confirm --force-new-cluster with the old cluster id instead of at the prompt.",
    )
    options.add_argument(
        "--also",
        type=expand_home,
        action="append",
        default=[],
        metavar="DIRECTORY",
        help="Copy the rows, newer log entries and groups that --data lacks or cannot read from "
        "this stopped node; repeatable.",
    )
    options.add_argument(
        "--accept-loss",
        action="store_true",
        help="With --yes: give up the keys and log entries that are unreadable in every directory.",
    )
    given = options.parse_args(arguments)
    if given.skip_entry is not None and (given.also or given.accept_loss):
        options.error("--also and --accept-loss require --force-new-cluster")
    return given


def _prompt(prompt: str) -> str:
    """Return the operator's input, or an empty string on end of file or Ctrl-C."""
    try:
        return input(prompt)
    except EOFError, KeyboardInterrupt:
        return ""


# --- Skip an entry ---


def skip_entry(data: Path, name: EntryName) -> None:
    """Mark an entry to be applied as a no-op by the stopped node in the directory `data`.

    This must be done on every node that holds the group, because the replicas would otherwise
    diverge. If the node has not received the entry yet, the entry is skipped when it arrives.

    Raise ToolError if the node has no replica of the group, or if the entry was already applied,
    has another checksum, holds no commands or needs a newer release. Raise StorageError if the
    write fails.
    """
    with stopped_node(data) as (disk, check):
        replica = check.replicas.get(name.group)
        if replica is None:
            raise ToolError(
                f"this node has no replica of group {name.group}, so it has no log entry of that "
                "group to skip; run the command on a node that has one"
            )
        with state_of(data) as engine:
            row = engine.get(MetaRow.key(replica.space))
        applied = 0 if row is None else MetaRow.decode(replica.space, row).index
        if name.index <= applied:
            raise ToolError(
                f"cannot skip entry {name.index} of group {name.group}: this node has already "
                f"applied it (its applied index is {applied}); do not skip the entry on any other "
                "node either, or the replicas will diverge permanently"
            )
        held = next((entry for entry in replica.entries if entry.index == name.index), None)
        if held is not None:
            _check_named(name, held)
        write_records(disk, [EntrySkipped(name.group, replica.replica, name.index, name.checksum)])


def _check_named(name: EntryName, entry: Entry) -> None:
    found = entry_checksum(entry)
    if found != name.checksum:
        raise ToolError(
            f"entry {name.index} of group {name.group} has checksum {found:08x} on this node, but "
            f"you gave {name.checksum:08x}; check which entry to skip by running 'kvorum-server "
            f"verify --entry {name.group}:{name.index}' on every node"
        )
    if entry.kind is not EntryKind.COMMANDS:
        raise ToolError(
            f"entry {name.index} of group {name.group} is a {entry.kind.name.lower()} entry; only "
            "commands can be skipped, because other entries cannot fail to apply"
        )
    if entry.level > FEATURE_LEVEL:
        raise ToolError(
            f"cannot skip the entry: entry {name.index} of group {name.group} needs feature level "
            f"{entry.level} (a newer data format), but this release supports only level "
            f"{FEATURE_LEVEL}; upgrade kvorum-server so that it can apply the entry"
        )
