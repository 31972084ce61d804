"""The file format of ``kvorum export``, and the other formats that ``kvorum import`` reads.

docs/guide/moving-keys.md describes them. Entries under ``items`` (``kvorum scan``) or ``kvs``
(etcd) have a known format. All other entries of a file share one format, detected from the fields.
"""

import base64
import json
import re
import tempfile
from collections import Counter
from collections.abc import Iterator
from typing import Any, BinaryIO, NamedTuple

from kvorum_cli.commands.env_files import read_env
from kvorum_cli.commands.json_stream import InputError, JsonStream
from kvorum_cli.views.output import is_text, json_field, write_all

INCOMPLETE_FIELD = "incomplete"
INCOMPLETE_LINE = json.dumps({INCOMPLETE_FIELD: "kvorum export failed before the last key"}) + "\n"
"""The last line that ``kvorum export`` writes to standard output if it fails.

``kvorum import`` rejects input that contains this line.
"""
MARK_FIELD = "export"
"""The field that is "first" or "last" in these entries of an export. A file that has only one of
them is incomplete. A separate trailer would break scripts that expect a key in every line.
"""
_MARK_BY_ENDING = {" \t }": "first", "\t \t}": "last"}
"""Exports of release 0.8 and earlier have whitespace before the closing brace instead."""
EMPTY_EXPORT = b" "
"""The export of no keys to a pipe. It has a byte, because a failed command writes none."""
FORMATS = ("kvorum", "consul", "etcd", "env")
TTL_SECONDS_MAX = 1e15
"""A larger TTL does not fit in a request. The cluster enforces a lower limit."""

_FIELDS = frozenset({"key", "value", "key_encoding", "value_encoding", "ttl", "lease", MARK_FIELD})
_METADATA = frozenset({"create_revision", "mod_revision", "version"})
_KVORUM_ONLY = (_FIELDS | _METADATA) - {"key", "value"}
_CONSUL_METADATA = frozenset({"flags", "namespace", "partition"})
_ENTRY_START = re.compile(r'\{\s*"(key|value)"')
_SOURCES = (
    "the input must come from 'kvorum export', 'kvorum scan -o json', 'etcdctl get -w json' or "
    "'consul kv export'"
)

Fields = dict[str, Any]


class FileEntry(NamedTuple):
    """One key of an exported or imported file."""

    key: bytes
    value: bytes
    ttl: float | None = None
    """The seconds until the key expires, or None if it does not expire."""
    lease: str = ""
    """A label for the key's lease. On import, keys with the same label and a TTL share one lease.

    The label is empty if the key never expires or has a private lease.
    """


def export_line(entry: FileEntry, mark: str = "") -> str:
    r"""Format `entry` as one line of JSON.

    The line is ASCII, so it is safe on a terminal and survives a change of code page.

    >>> export_line(FileEntry(b"a", b"1", ttl=60))
    '{"key": "a", "value": "1", "ttl": 60}\n'
    """
    fields: dict[str, object] = {**json_field("key", entry.key), **json_field("value", entry.value)}
    if entry.ttl is not None:
        fields["ttl"] = entry.ttl
    if entry.lease:
        fields["lease"] = entry.lease
    if mark:
        fields[MARK_FIELD] = mark
    return json.dumps(fields) + "\n"


class ExportWriter:
    """Writes an export to `file`. Holds back one entry, because the last one is marked.

    Except on a terminal, the output ends within a line until the export is complete, so a killed
    export is invalid JSON.
    """

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._held: FileEntry | None = None
        self._ahead = ""
        """The start of the next line, which has already been written."""
        self.is_terminal = file.isatty()
        self.count = 0
        self.size_bytes = 0

    def add(self, entries: list[FileEntry]) -> None:
        lines = []
        for entry in entries:
            if self._held is not None:  # it is not the last entry
                lines.append(export_line(self._held, "first" if self.count == 1 else ""))
            self._held = entry
            self.count += 1
        # Write only the opening brace of the held line.
        ahead = "{" if self.count and not self.is_terminal else ""
        self._write("".join(lines), ahead)

    def finish(self) -> None:
        """Write the last line."""
        if self._held is not None:
            self._write(export_line(self._held, "last" if self.count > 1 else ""))

    def fail(self) -> None:
        self._write(INCOMPLETE_LINE)

    def _write(self, lines: str, ahead: str = "") -> None:
        text = (lines + ahead).removeprefix(self._ahead)
        self._ahead = ahead
        write_all(self._file, text.encode())
        self.size_bytes += len(text)


class EntryReader:
    """Iterates over `(line number, entry)` for each key in a file. Raises `InputError`.

    `file_format` is one of `FORMATS`, or None to detect it. Other formats resemble a .env file, so
    it is detected only with `may_be_env`. The remaining arguments are options of the command.
    """

    def __init__(
        self,
        file: BinaryIO,
        file_format: str | None = None,
        *,
        may_be_env: bool = False,
        allow_partial: bool = False,
        leased: str | None = None,
        drop_flags: bool = False,
        env_reader: str | None = None,
    ) -> None:
        self._stream = JsonStream(file)
        self._format = self._given_format = file_format
        self._may_be_env = may_be_env
        self._allow_partial = allow_partial
        self._leased = leased
        self._drop_flags = drop_flags
        self._env_reader = env_reader
        self._marks = Counter[str]()
        self._previous_mark: object = None
        self._opened = 0
        """The number of "first" marks that an unmarked entry follows. Each needs a "last" mark.

        This also holds for exports that were concatenated or sorted, or have a copied line.
        """
        self.is_empty = not self._stream.peek() and self._stream.head != EMPTY_EXPORT

    def __iter__(self) -> Iterator[tuple[int, FileEntry]]:
        # No line of a .env file starts like a JSON object or array.
        is_other = self._format is None and self._stream.peek() not in ("{", "[", "")
        if self._format == "env" or (is_other and self._may_be_env):
            return self._variables()
        if is_other:
            raise InputError(
                self._stream.line,
                f"the file is not JSON; {_SOURCES}; for a .env file, use --format env",
            )
        return self._checked_leases(self._json_entries())

    def _variables(self) -> Iterator[tuple[int, FileEntry]]:
        first_line = self._stream.line
        for line, name, value in read_env(self._stream.rest(), first_line, self._env_reader):
            yield line, FileEntry(name, value)

    def _checked_leases(
        self, entries: Iterator[tuple[int, FileEntry]]
    ) -> Iterator[tuple[int, FileEntry]]:
        for line, entry in entries:
            if entry.ttl or not entry.lease:
                yield line, entry
            elif self._leased == "permanent":
                yield line, entry._replace(lease="")
            elif self._leased is None:
                raise InputError(
                    line,
                    "the key has a lease, but the input lacks its TTL; use --leased skip or "
                    "--leased permanent, or copy leases with 'kvorum export' or 'kvorum mirror'",
                )

    def _json_entries(self) -> Iterator[tuple[int, FileEntry]]:
        stream = self._stream
        line = 0
        while first := stream.peek():
            line = stream.line
            if stream.starts_with(_ENTRY_START):
                fields = _as_fields(line, stream.value())
                if stream.line == line:  # in a multi-line entry, the whitespace is indentation
                    for ending, mark in _MARK_BY_ENDING.items():
                        if stream.ended_with(ending):
                            fields[MARK_FIELD] = mark
                yield self._top_level_entry(line, fields)
            elif first == "[":
                yield from self._top_level_array()
            elif first == "{":
                yield from self._object()
            else:
                raise InputError(line, f"expected a JSON object, but found {first!r}; {_SOURCES}")
        is_truncated = len(self._marks) == 1 or self._opened > self._marks["last"]
        if is_truncated and not self._allow_partial:
            raise InputError(
                line,
                f"the export is truncated: its {'last' if self._marks['first'] else 'first'} line "
                "is missing; export the keys again, or use --allow-partial if you edited the file",
            )

    def _elements(self) -> Iterator[tuple[int, Fields]]:
        for _ in self._stream.elements("]"):
            line = self._stream.line
            yield line, _as_fields(line, self._stream.value())

    def _top_level_entry(self, line: int, fields: Fields) -> tuple[int, FileEntry]:
        self._detect(line, fields, default="kvorum")
        return self._entry(line, fields, self._format)

    def _top_level_array(self) -> Iterator[tuple[int, FileEntry]]:
        elements = self._elements()
        if self._format is None:
            yield from self._until_detected(elements)
        for line, fields in elements:
            self._detect(line, fields)
            yield self._entry(line, fields, self._format)

    def _until_detected(
        self, elements: Iterator[tuple[int, Fields]]
    ) -> Iterator[tuple[int, FileEntry]]:
        """Buffer `elements` until one of them determines the format, and then yield them."""
        start = self._stream.line
        encoded = plain = 0
        with tempfile.TemporaryFile("w+", encoding="ascii") as held:
            for line, fields in elements:
                held.write(json.dumps([line, fields]) + "\n")
                self._detect(line, fields)
                if self._format:
                    break
                value = fields.get("value") or ""
                if not _is_base64(value):
                    plain += 1
                elif _looks_encoded(value):
                    encoded += 1
            # A majority is enough, so that one value with a typo does not make a Consul file count
            # as text.
            if self._format is None and encoded > plain:
                raise InputError(
                    start,
                    "the format is ambiguous: values look like base64, but no entry has Consul's "
                    '"flags"; use --format consul to decode them, or --format kvorum to import '
                    "them as text",
                )
            held.seek(0)
            for line, fields in map(json.loads, held):
                yield self._entry(line, fields, self._format)

    def _detect(self, line: int, fields: Fields, default: str | None = None) -> None:
        """Set the format of the file from one entry, or check that the entry agrees with it."""
        if self._given_format:
            return
        # Unlike 'kvorum scan', etcd omits or quotes a lease of 0.
        may_be_etcd = "mod_revision" in fields and fields.get("lease", "0") == "0"
        if may_be_etcd and _is_base64(fields.get("key")) and _is_base64(fields.get("value", "")):
            raise InputError(
                line,
                "the format is ambiguous: the key and value look like base64 from etcdctl; use "
                "--format etcd to decode them, or --format kvorum to import them as text",
            )
        if "flags" in fields:
            found: str | None = "consul"
        else:
            found = default if _KVORUM_ONLY.isdisjoint(fields) else "kvorum"
        if found and self._format not in (None, found):
            raise InputError(
                line,
                f"the format is ambiguous: this entry looks like {found}, but earlier ones like "
                f"{self._format}; use --format consul if all values are base64, or split the file",
            )
        self._format = self._format or found

    def _object(self) -> Iterator[tuple[int, FileEntry]]:
        """Yield the entries of a top-level object, which is one key or has an array of keys."""
        stream = self._stream
        line = stream.line
        fields: dict[str, object] = {}
        has_array = False
        for _ in stream.elements("}"):
            name = str(stream.value())
            stream.take(":")
            if name in ("items", "kvs") and stream.peek() == "[":
                has_array = True
                yield from self._listed("kvorum" if name == "items" else "etcd")
            else:
                fields[name] = stream.value()
            if len(fields) > len(_FIELDS | _METADATA):
                break  # too many for any format; `_entry` names one of the unknown fields
        if fields.get("more") is True and not self._allow_partial:
            raise InputError(
                line,
                "etcdctl listed only part of the range; run it without --limit, or use "
                "--allow-partial",
            )
        # etcdctl omits "kvs" if the range is empty.
        if not has_array and set(fields) != {"header"}:
            yield self._top_level_entry(line, fields)

    def _listed(self, file_format: str) -> Iterator[tuple[int, FileEntry]]:
        """Yield the entries of an array whose format is known from its name."""
        line = self._stream.line
        if self._given_format not in (None, file_format):
            raise InputError(
                line, f"the format is {file_format}, not {self._given_format}; omit --format"
            )
        count = 0
        has_values = False
        for at, fields in self._elements():
            count += 1
            has_values = has_values or "value" in fields
            yield self._entry(at, fields, file_format)
        if count and not has_values:
            raise InputError(
                line,
                "no key has a value in this etcdctl output, so it was probably created with "
                '--keys-only; run etcdctl without --keys-only, or add "value": "" to one key if '
                "all values really are empty",
            )

    def _entry(self, line: int, fields: Fields, file_format: str | None) -> tuple[int, FileEntry]:
        if INCOMPLETE_FIELD in fields:
            raise InputError(
                line,
                "the input is incomplete because the export that wrote this input failed; export "
                "the keys again with 'kvorum export'",
            )
        if file_format in ("consul", "etcd"):
            fields.setdefault("value_encoding", "base64")
            # etcdctl omits empty values, and a Consul folder needs none.
            is_optional = file_format == "etcd" or str(fields.get("key")).endswith("/")
            if is_optional and fields.get("value") is None:
                fields["value"] = ""
        if file_format == "etcd":
            fields["key_encoding"] = "base64"
        if _is_set(fields.get("flags")) and not self._drop_flags:
            raise InputError(
                line, "the key has Consul flags, which kvorum cannot store; use --drop-flags"
            )
        unknown = fields.keys() - _FIELDS - _METADATA
        if file_format == "consul":
            unknown -= _CONSUL_METADATA
        if unknown:
            raise InputError(
                line,
                f'{_shown(min(unknown))} is not a known field; an entry has "key", "value" and '
                'optionally "ttl"',
            )
        if (mark := fields.get(MARK_FIELD)) in ("first", "last"):
            self._marks[mark] += 1
        elif self._previous_mark == "first":
            self._opened += 1
        self._previous_mark = mark
        key = _bytes_of(line, fields, "key")
        value = _bytes_of(line, fields, "value")
        ttl = fields.get("ttl")
        if ttl is not None and (type(ttl) not in (int, float) or not 0 < ttl <= TTL_SECONDS_MAX):
            raise InputError(
                line,
                f'"ttl" is {_shown(ttl)}; give a positive number of seconds without quotes, or '
                "omit the field",
            )
        # With a TTL, "0" is a label like any other.
        label = fields.get("lease") if ttl or _is_set(fields.get("lease")) else None
        return line, FileEntry(key, value, ttl, str(label or ""))


def _is_set(number: object) -> bool:
    """Some tools quote 64-bit numbers, including 0."""
    return bool(number) and number != "0"


def _as_fields(line: int, value: object) -> Fields:
    if not isinstance(value, dict):
        raise InputError(
            line,
            f"the input contains {_shown(value)}, which is not a JSON object with a key and a "
            f"value; {_SOURCES}",
        )
    return value


def _from_base64(text: str) -> bytes:
    # The base64 program wraps long lines, and Consul accepts that.
    return base64.b64decode(text.replace("\r", "").replace("\n", ""), validate=True)


def _is_base64(value: object) -> bool:
    if not isinstance(value, str):
        return False
    try:
        _from_base64(value)
    except ValueError:
        return False
    return True


def _looks_encoded(value: str) -> bool:
    """Return whether the valid base64 `value` is unlikely to be a plain word or number.

    >>> [_looks_encoded(value) for value in ("ZGIx", "/w==", "true", "8080")]
    [True, True, False, False]
    """
    return bool(value) and (value.endswith("=") or is_text(_from_base64(value)))


def _bytes_of(line: int, fields: dict[str, object], name: str) -> bytes:
    """Decode the field `name`, which is "key" or "value"."""
    if name not in fields:
        remedy = _SOURCES if name == "key" else "add it, or run the scan without --keys-only"
        raise InputError(line, f'the entry has no field "{name}"; {remedy}')
    text = fields[name]
    encoding = fields.get(f"{name}_encoding")
    if not isinstance(text, str):
        raise InputError(line, f'"{name}" is {_shown(text)}; it must be a string in double quotes')
    if encoding not in (None, "base64"):
        raise InputError(
            line, f'"{name}_encoding" is {_shown(encoding)}; it must be "base64" or be omitted'
        )
    try:
        return _from_base64(text) if encoding else text.encode()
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
