"""Chooses the log that continues a group, if ``recover`` reads several data directories."""

from collections.abc import Mapping
from pathlib import Path

from kvorum_server.consensus.log import Log
from kvorum_server.offline import ToolError
from kvorum_server.offline.log_check import last_entry
from kvorum_server.storage.recovery import RecoveredReplica


def recency(replica: RecoveredReplica) -> tuple[int, int]:
    """Return the last term and index, by which Raft orders logs (Raft paper, section 5.4.1)."""
    last = last_entry(replica)
    return last.term, last.index


def newest_directory(logs: Mapping[Path, RecoveredReplica]) -> Path:
    """Return the directory whose log has every committed entry of the other `logs` of a group.

    Raise ToolError if there is none, because only the operator can choose which writes to lose.
    """
    newest = max(logs, key=lambda directory: recency(logs[directory]))
    log = _log_of(logs[newest])
    others = [str(directory) for directory in logs if _lacks_committed(log, logs[directory])]
    if others:
        raise ToolError(
            f"{newest} and {', '.join(others)} have different histories of group "
            f"{logs[newest].group}, because some nodes have run on older disk snapshots; nothing "
            "was changed; name only the directories of the nodes that have run, to keep their "
            "writes since then, or only the other directories, to keep the newer snapshots"
        )
    return newest


def _lacks_committed(log: Log, replica: RecoveredReplica) -> bool:
    own = _log_of(replica)
    # The stored commit index can lag behind a checkpoint.
    index = max(replica.hard_state.commit, replica.checkpoint_index, own.start_index)
    index = min(index, own.last_index)
    term = own.term_of(index)
    assert term is not None, "the index is in the log"
    return log.contradicts(index, term, own.stamp_of(index), log.last_index)


def _log_of(replica: RecoveredReplica) -> Log:
    return Log(
        start=replica.log_start,
        start_stamp=replica.log_start_stamp,
        configuration=replica.configuration,
        entries=replica.entries,
    )
