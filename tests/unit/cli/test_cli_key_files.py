"""The file formats of `kvorum export` and `kvorum import`, and the errors for invalid input."""

import io
import json
import os
import tracemalloc
from pathlib import Path

import pytest

from kvorum_cli.commands.importing import Spool, renamed
from kvorum_cli.commands.json_stream import CHUNK_BYTES, InputError
from kvorum_cli.commands.key_files import (
    INCOMPLETE_LINE,
    EntryReader,
    ExportWriter,
    FileEntry,
    export_line,
)
from kvorum_cli.new_file import new_file
from kvorum_proto.files.staged_file import staged_file

VALID_LINE = '{"key": "a", "value": "1"}\n'
ENTRIES = [FileEntry("größe".encode(), b"\xff"), FileEntry(b"empty", b"")]
EXPORTED_ENTRIES = [
    {"key": "größe", "value": "/w==", "value_encoding": "base64"},
    {"value": "", "key": "empty"},
]
DOCUMENTS = {
    "export": EXPORTED_ENTRIES,
    "array": [EXPORTED_ENTRIES],
    "scan": [
        {"items": [{"version": 1, "lease": 0, **one} for one in EXPORTED_ENTRIES], "count": 2}
    ],
    "etcd": [
        {
            "header": {"revision": 3},
            "kvs": [{"key": "Z3LDtsOfZQ==", "version": 1, "value": "/w=="}, {"key": "ZW1wdHk="}],
            "count": 2,
        },
        {"header": {"revision": 3}},
    ],
    "consul": [
        [{"key": "größe", "flags": 0, "value": "/w=="}, {"key": "empty", "flags": 0, "value": ""}]
    ],
}


def read(data: bytes, file_format: str | None = None) -> list[FileEntry]:
    return [entry for _, entry in EntryReader(io.BytesIO(data), file_format)]


@pytest.mark.parametrize("source", DOCUMENTS)
def test_format_is_read_however_it_was_saved(source: str) -> None:
    for indent in (None, 2):
        values = (json.dumps(one, indent=indent, ensure_ascii=False) for one in DOCUMENTS[source])
        text = "\n".join(values)
        for encoding in ("utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"):
            for newline in ("\n", "\r\n", "\r"):
                assert read(text.replace("\n", newline).encode(encoding)) == ENTRIES


def test_export_lines_are_printable_ascii_and_read_back() -> None:
    entries = [
        FileEntry(b"\xff" + bytes(range(256)), "\x1b\x7f\u202e\u2028".encode(), 5, "7"),
        FileEntry(b"large", b"\0" * 3 * CHUNK_BYTES, 1.5),
    ]
    text = "".join(map(export_line, entries))
    assert text.isascii()
    assert text.replace("\n", "").isprintable()
    assert read(text.encode()) == entries


@pytest.mark.parametrize("count", [0, 1, 2, 3])
def test_export_truncated_at_any_byte_is_rejected(count: int) -> None:
    entries = [FileEntry(b"%d" % n, b"v") for n in range(count)]
    writer = ExportWriter(file := io.BytesIO())
    writer.add(entries[:1])
    writer.add(entries[1:])
    writer.finish()
    whole = file.getvalue()
    assert read(whole.strip()) == entries
    assert read(b"\r\n".join(reversed(whole.splitlines()))) == entries[::-1]
    for size in range(1, len(whole) - 1):
        with pytest.raises(InputError):
            read(whole[:size])
        if whole[:size].strip() != whole.splitlines()[0]:  # otherwise it is a copied line
            with pytest.raises(InputError):
                read(whole[:size] + whole)


@pytest.mark.parametrize("lines", ["ffml", "fmll", "fmlf", "lfml", "flml", "ffl", "fmlfml"])
def test_export_with_a_copied_line_is_read(lines: str) -> None:
    marks = {"f": "first", "m": "", "l": "last"}
    entries = [FileEntry(b"%d" % number, b"v") for number in range(len(lines))]
    text = "".join(map(export_line, entries, map(marks.get, lines), strict=True))
    assert read(text.encode()) == entries


def test_quoted_zero_is_neither_flags_nor_a_lease() -> None:
    consul = b'[{"key": "a", "flags": "0", "value": "eA=="}]'
    etcd = b'{"key": "YQ==", "mod_revision": "2", "value": "eA==", "lease": "0"}'
    assert read(consul) == read(b'{"kvs": [%s]}' % etcd) == [FileEntry(b"a", b"x")]
    with pytest.raises(InputError, match="--format etcd"):
        read(etcd)
    with pytest.raises(InputError, match="--drop-flags"):
        read(consul.replace(b'"0"', b'"4"'))
    labelled = FileEntry(b"a", b"", 5, "0")
    assert read(export_line(labelled).encode()) == [labelled]


BARE, FLAGGED = '{"key": "YQ==", "value": "ZGIx"}', '{"key": "b", "flags": 0, "value": "eA=="}'
PLAIN, FROM_ETCD = VALID_LINE, '{"key": "YQ==", "mod_revision": 2, "value": "ZGIx"}'


@pytest.mark.parametrize(
    ("text", "file_format", "values"),
    [
        (f"[{BARE}, {FLAGGED}, {BARE}]", None, [b"db1", b"x", b"db1"]),
        (f"[{BARE}, {PLAIN}]", None, [b"ZGIx", b"1"]),
        (BARE, None, [b"ZGIx"]),
        (f"[{BARE}]", "kvorum", [b"ZGIx"]),
        (BARE + FLAGGED, "consul", [b"db1", b"x"]),
        (
            r'[{"key": "a/", "value": null}, {"key": "b", "value": "ZG\nIx"}]',
            "consul",
            [b"", b"db1"],
        ),
        (FROM_ETCD, "etcd", [b"db1"]),
    ],
)
def test_format_applies_to_the_whole_file(
    text: str, file_format: str | None, values: list[bytes]
) -> None:
    assert [entry.value for entry in read(text.encode(), file_format)] == values


@pytest.mark.parametrize(
    "text", [f"[{BARE}]", f"[{BARE}, {BARE}, {PLAIN}]", BARE + FLAGGED, FLAGGED + BARE, FROM_ETCD]
)
def test_ambiguous_format_is_rejected(text: str) -> None:
    with pytest.raises(InputError, match=r"ambiguous.*--format"):
        read(text.encode())


def test_array_of_words_that_are_valid_base64_is_text() -> None:
    values = ["true", "8080", "prod", "0123456789abcdef"]
    text = json.dumps([{"key": "a", "value": value} for value in values])
    assert [entry.value.decode() for entry in read(text.encode())] == values


@pytest.mark.parametrize("count", [1, 2, 3])
@pytest.mark.parametrize("is_killed", [False, True])
def test_interrupted_export_is_rejected_in_a_pipe(count: int, is_killed: bool) -> None:
    reading, writing = os.pipe()
    with open(writing, "wb") as output:
        writer = ExportWriter(output)
        for _ in range(count):
            writer.add([FileEntry(b"a", b"1")])
        if not is_killed:
            writer.fail()
    with open(reading, "rb") as pipe, pytest.raises(InputError) as raised:
        list(EntryReader(pipe))
    assert is_killed or "export the keys again" in str(raised.value)


def test_chunk_boundary_may_fall_anywhere() -> None:
    text = json.dumps({"count": 12345, "items": EXPORTED_ENTRIES}, ensure_ascii=False)
    for shift in range(len(text) + 5):
        assert read((" " * (CHUNK_BYTES - shift) + text).encode()) == ENTRIES


@pytest.mark.parametrize(
    ("bad", "message"),
    [
        ('{"key": "b", "value": "1"\n' + VALID_LINE, "expecting ',' delimiter"),
        ('{"key": "b", "val', "unterminated string"),
        ('{"items": [' + VALID_LINE.strip(), "truncated"),
        ('{"key": "b"}', 'no field "value"'),
        ('{"key": "b", "value": 5}', "must be a string"),
        ('{"key": "b", "value": "M\udcfcller"}', "save the file as UTF-8"),
        ('{"key": "b", "value": "?", "value_encoding": "base64"}', "must be base64"),
        ('{"key": "b", "value": "", "value_encoding": "hex"}', 'must be "base64"'),
        ('{"key": "b", "value": "", "tll": 5}', '"tll" is not a known field'),
        ('{"key": "b", "value": "", "ttl": NaN}', "positive number"),
        ('{"key": "b", "value": "", "ttl": true}', "positive number"),
        ('{"kvs": [{"key": "YQ=="}]}', "--keys-only"),
        ("key,value", "expected a JSON object"),
        ("[1]", "not a JSON object"),
        pytest.param("[" * 100_000, "nested too deeply", id="nested"),
        (INCOMPLETE_LINE, "export the keys again"),
    ],
)
def test_invalid_entry_is_reported_with_its_line(bad: str, message: str) -> None:
    with pytest.raises(InputError, match=message) as raised:
        read((VALID_LINE + "\r\n" + bad).encode(errors="surrogateescape"))
    assert raised.value.line == 3


def test_truncated_utf16_and_gzip_are_rejected() -> None:
    with pytest.raises(InputError, match="not valid UTF-16"):
        read(VALID_LINE.encode("utf-16")[:-1])
    with pytest.raises(InputError, match="gunzip"):
        read(b"\x1f\x8b\x08")


@pytest.mark.parametrize(
    ("text", "option"),
    [
        ('{"kvs": [{"key": "YQ==", "value": "", "lease": 7}]}', {"leased": "permanent"}),
        ('{"kvs": [{"key": "YQ==", "value": ""}], "more": true}', {"allow_partial": True}),
        ('[{"key": "a", "flags": 4, "value": ""}]', {"drop_flags": True}),
        ('{"key": "a", "value": "", "export": "first"}', {"allow_partial": True}),
        ('[{"export": "last", "key": "a", "value": ""}]', {"allow_partial": True}),
        ('{"key": "a", "value": "" \t }', {"allow_partial": True}),
        ('{"key": "a", "value": ""\t \t}', {"allow_partial": True}),
    ],
)
def test_import_that_loses_information_needs_an_option(text: str, option: dict) -> None:
    with pytest.raises(InputError, match="--" + next(iter(option)).replace("_", "-")):
        read(text.encode())
    assert list(EntryReader(io.BytesIO(text.encode()), **option)) == [(1, FileEntry(b"a", b""))]


def test_export_without_end_markers_is_read() -> None:
    assert read(VALID_LINE.encode() * 3) == [FileEntry(b"a", b"1")] * 3


def test_large_document_on_one_line_needs_little_memory() -> None:
    file = io.BytesIO(json.dumps({"kvs": [{"key": "YQ==", "value": "A" * 8000}] * 1000}).encode())
    tracemalloc.start()
    try:
        assert sum(1 for _ in EntryReader(file)) == 1000
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("key", [b"other", b"old/", b"old/\0"])
def test_key_that_cannot_be_renamed_is_rejected(key: bytes) -> None:
    with pytest.raises(InputError):
        renamed(1, key, b"old/", b"")


def test_repeated_key_starts_a_new_batch() -> None:
    spool, first, second = Spool(io.BytesIO()), FileEntry(b"a", b"1"), FileEntry(b"a", b"2")
    spool.add(1, first)
    spool.add(2, second)
    assert list(spool.batches()) == [[first], [second]]


def test_interrupted_write_keeps_the_old_file(tmp_path: Path) -> None:
    def interrupt() -> None:
        with new_file(file, force=True) as opened:
            opened.write(b"new")
            raise KeyboardInterrupt

    file = tmp_path / "keys"
    file.write_text("old")
    with pytest.raises(KeyboardInterrupt):
        interrupt()
    assert [one.read_text() for one in tmp_path.iterdir()] == ["old"]


def test_partial_file_is_deleted_only_if_abandoned(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(os, "O_TMPFILE", raising=False)
    with staged_file(tmp_path / "slow", tmp_path, os.replace):
        (tmp_path / ".kvorum-0123.part").touch()
        (tmp_path / ".download.part").touch()
        for file in tmp_path.iterdir():
            os.utime(file, (0, 0))
        with new_file(tmp_path / "next", force=False):
            pass
    assert {file.name for file in tmp_path.iterdir()} == {"slow", "next", ".download.part"}


@pytest.mark.parametrize("encoding", ["ascii", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("endings", [("}", "}"), (" \t }", "\t \t}")], ids=["0.3", "0.4 to 0.8"])
def test_export_of_an_earlier_release_opens_as_windows_saves_it(encoding, endings) -> None:
    text = '{"key": "a", "value": "1"%s\r\n{"key": "b", "value": "2", "ttl": 5%s\r\n' % endings  # noqa: UP031
    entries = [FileEntry(b"a", b"1"), FileEntry(b"b", b"2", 5)]
    assert read(text.encode(encoding)) == entries
    assert read(text.encode(encoding) * 2) == entries * 2
