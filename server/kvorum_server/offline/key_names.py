"""Names the keys of logged commands in the warnings of ``recover``."""

from collections.abc import Iterable, Iterator

from google.protobuf.message import Message

from kvorum_proto.command_pb2 import Submission
from kvorum_server.state_machine import commands_in
from kvorum_server.types import Entry, EntryKind

KEYS_SHOWN_MAX = 20


def commands_of(entries: Iterable[Entry]) -> Iterator[Submission]:
    for entry in entries:
        if entry.kind is EntryKind.COMMANDS:
            yield from commands_in(entry.payload)


def key_names(commands: Iterable[Message]) -> str:
    """Return the first keys that `commands` name and the range of the rest, or "" for no keys."""
    keys = {key for command in commands for key in _keys_in(command)}
    names = [repr(key.decode(errors="backslashreplace")) for key in sorted(keys)]
    if len(names) > KEYS_SHOWN_MAX + 1:  # a summary of one key would be longer than the key
        rest = names[KEYS_SHOWN_MAX:]
        names[KEYS_SHOWN_MAX:] = [f"and {len(rest)} more keys from {rest[0]} to {rest[-1]}"]
    return ", ".join(names)


def _keys_in(message: Message) -> Iterator[bytes]:
    for field, value in message.ListFields():
        if field.name == "key" and isinstance(value, bytes):
            yield value
        elif field.message_type is not None:
            for part in [value] if isinstance(value, Message) else value:
                yield from _keys_in(part)
