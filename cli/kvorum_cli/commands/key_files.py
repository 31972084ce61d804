"""The file format of ``kvorum export``, and the other formats that ``kvorum import`` reads.

docs/guide/moving-keys.md describes them. The format is detected from the structure of the JSON:
entries at the top level or in an array, under ``items`` (``kvorum scan``) or under ``kvs`` (etcd).
Consul's entries have the field ``flags``.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterator
from typing import BinaryIO, NamedTuple

from kvorum_cli.commands.json_stream import InputError, JsonStream
from kvorum_cli.views.output import json_field

INCOMPLETE_FIELD = "incomplete"
INCOMPLETE_LINE = json.dumps({INCOMPLETE_FIELD: "kvorum export failed before the last key"}) + "\n"
"""The last line that ``kvorum export`` writes to standard output if it fails.

``kvorum import`` rejects input that contains this line, so a partial export is not imported.
"""
TTL_SECONDS_MAX = 1e15
"""A larger TTL does not fit in a request. The cluster enforces a lower limit."""

_FIELDS = frozenset({"key", "value", "key_encoding", "value_encoding", "ttl", "lease"})
_METADATA = frozenset({"create_revision", "mod_revision", "version"})
_CONSUL_METADATA = frozenset({"flags", "namespace", "partition"})
_ENTRY_START = re.compile(r'\{\s*"(key|value)"')
_FORMATS = (
    "the input must come from 'kvorum export', 'kvorum scan -o json', 'etcdctl get -w json' or "
    "'consul kv export'"
)


class Entry(NamedTuple):
    """One key of an exported or imported file."""

    key: bytes
    value: bytes
    ttl: float | None = None
    """The seconds until the key expires, or None if it does not expire."""
    lease: str = ""
    """A label for the key's lease. On import, keys with the same label and a TTL share one lease.

    The label is empty if the key never expires, or if it was written with `ttl` instead of `lease`.
    """


def export_line(entry: Entry) -> str:
    r"""Format `entry` as one line of JSON.

    The line is ASCII, so it is safe on a terminal and survives a change of code page.

    >>> export_line(Entry(b"a", b"1", ttl=60))
    '{"key": "a", "value": "1", "ttl": 60}\n'
    """
    fields: dict[str, object] = {**json_field("key", entry.key), **json_field("value", entry.value)}
    if entry.ttl is not None:
        fields["ttl"] = entry.ttl
    if entry.lease:
        fields["lease"] = entry.lease
    return json.dumps(fields) + "\n"


class EntryReader:
    """Iterates over `(line number, entry)` for each key in a file. Raises `InputError`."""

    def __init__(self, file: BinaryIO) -> None:
        self._stream = JsonStream(file)
        self.warnings: dict[str, int] = {}
        """Each kind of information that an import would lose, and the first line that has it."""

    def __iter__(self) -> Iterator[tuple[int, Entry]]:
        stream = self._stream
        while first := stream.peek():
            if stream.starts_with(_ENTRY_START):
                yield self._entry(stream.line, stream.value())
            elif first == "[":
                yield from self._array()
            elif first == "{":
                yield from self._object()
            else:
                raise InputError(
                    stream.line, f"expected a JSON object, but found {first!r}; {_FORMATS}"
                )

    def _array(self) -> Iterator[tuple[int, Entry]]:
        for _ in self._stream.elements("]"):
            yield self._entry(self._stream.line, self._stream.value())

    def _object(self) -> Iterator[tuple[int, Entry]]:
        """Parse one top-level JSON object of an import file, and yield `(line number, entry)` for
        each key. The object describes either one key or an array of keys.
        """
        stream, line = self._stream, self._stream.line
        fields: dict[str, object] = {}
        has_array = False
        for _ in stream.elements("}"):
            name = str(stream.value())
            stream.take(":")
            if name in ("items", "kvs") and stream.peek() == "[":
                has_array = True
                yield from self._array() if name == "items" else self._etcd_array()
            else:
                fields[name] = stream.value()
            if len(fields) > len(_FIELDS | _METADATA):
                break  # too many for any format; `_entry` names one of the unknown fields
        if fields.get("more") is True:
            self.warnings.setdefault("etcdctl listed only part of the range (--limit)", line)
        # etcdctl omits "kvs" if the range is empty.
        if not has_array and set(fields) != {"header"}:
            yield self._entry(line, fields)

    def _etcd_array(self) -> Iterator[tuple[int, Entry]]:
        stream, line = self._stream, self._stream.line
        count, has_values = 0, False
        for _ in stream.elements("]"):
            at, fields = stream.line, stream.value()
            count += 1
            if isinstance(fields, dict):
                has_values = has_values or "value" in fields
                # etcdctl omits empty values.
                fields = {"value": "", **fields}
                fields["key_encoding"] = fields["value_encoding"] = "base64"
            yield self._entry(at, fields)
        if count and not has_values:
            raise InputError(
                line,
                "no key has a value in this etcdctl output, so it was probably created with "
                '--keys-only; run etcdctl without --keys-only, or add "value": "" to one key if '
                "all values really are empty",
            )

    def _entry(self, line: int, fields: object) -> tuple[int, Entry]:
        if not isinstance(fields, dict):
            raise InputError(
                line,
                f"the input contains {_shown(fields)}, which is not a JSON object with a key and a "
                f"value; {_FORMATS}",
            )
        if INCOMPLETE_FIELD in fields:
            raise InputError(
                line,
                "the input is incomplete because the export that wrote this input failed; export "
                "the keys again with 'kvorum export'",
            )
        unknown = fields.keys() - _FIELDS - _METADATA
        if "flags" in fields:
            unknown -= _CONSUL_METADATA
            fields.setdefault("value_encoding", "base64")
            if fields["flags"]:
                self.warnings.setdefault("Consul's flags are not imported", line)
        if unknown:
            raise InputError(
                line,
                f'{_shown(min(unknown))} is not a known field; an entry has "key", "value" and '
                'optionally "ttl"',
            )
        key, value = _bytes_of(line, fields, "key"), _bytes_of(line, fields, "value")
        ttl, lease = fields.get("ttl"), fields.get("lease")
        if ttl is None:
            if lease:
                self.warnings.setdefault(
                    "keys with a lease but no ttl are imported without expiry", line
                )
            return line, Entry(key, value)
        if type(ttl) not in (int, float) or not 0 < ttl <= TTL_SECONDS_MAX:
            raise InputError(
                line,
                f'"ttl" is {_shown(ttl)}; give a positive number of seconds without quotes, or '
                "omit the field",
            )
        return line, Entry(key, value, ttl, str(lease or ""))


def _bytes_of(line: int, fields: dict[str, object], name: str) -> bytes:
    """Return the key or the value of an imported JSON object as bytes. `fields` is the parsed
    object, and `name` is "key" or "value".
    """
    if name not in fields:
        remedy = _FORMATS if name == "key" else "add it, or run the scan without --keys-only"
        raise InputError(line, f'the entry has no field "{name}"; {remedy}')
    text, encoding = fields[name], fields.get(f"{name}_encoding")
    if not isinstance(text, str):
        raise InputError(line, f'"{name}" is {_shown(text)}; it must be a string in double quotes')
    if encoding not in (None, "base64"):
        raise InputError(
            line, f'"{name}_encoding" is {_shown(encoding)}; it must be "base64" or be omitted'
        )
    try:
        return base64.b64decode(text, validate=True) if encoding else text.encode()
    except UnicodeEncodeError:
        raise InputError(line, f'"{name}" is not valid UTF-8; save the file as UTF-8') from None
    except ValueError:
        raise InputError(
            line,
            f'"{name}" is {_shown(text)}, but must be base64 because the entry has '
            f'"{name}_encoding": "base64" or comes from etcdctl or Consul; encode the {name} as '
            "base64",
        ) from None


def _shown(value: object) -> str:
    if isinstance(value, (list, dict)):
        return "[...]" if isinstance(value, list) else "{...}"
    text = json.dumps(value)
    return text if len(text) <= 40 else f"{text[:37]}..."
