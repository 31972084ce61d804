"""Appends entries of old levels, as a leader of an earlier release does."""

from kvorum_proto.command_pb2 import CommandBatch, Submission
from kvorum_server.replica.replica import Replica
from kvorum_server.types import Entry, EntryKind


def append_at_level(leader: Replica, level: int, *commands: Submission) -> None:
    """Append an entry with `commands`. It is committed during the next ticks."""
    payload = CommandBatch(submissions=commands).SerializeToString()
    assert isinstance(leader.append(EntryKind.COMMANDS, level, payload), Entry)
