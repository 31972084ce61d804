"""Tests that text and JSON output is lossless and sends no control characters to a terminal."""

import base64
import io
import json
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum import Item, Put
from kvorum_cli.commands.txn_text import parse
from kvorum_cli.views.output import (
    escape,
    escape_unencodable_output,
    is_text,
    json_field,
    json_item,
    write_json,
    write_line,
    write_note,
    write_value,
)


@given(st.binary(max_size=50))
def test_escaped_value_is_printable_text(value: bytes) -> None:
    shown = escape(value)
    assert shown.isprintable()
    assert is_text(shown.encode())


@given(st.binary(max_size=50))
def test_escaped_value_round_trips_through_txn_parser(value: bytes) -> None:
    quoted = escape(value).replace('"', '\\"')
    (operation,) = parse(f'then\nput key "{quoted}"').then
    assert operation == Put(b"key", value)


@given(st.binary(max_size=50))
def test_json_field_round_trips(value: bytes) -> None:
    field = json.loads(json.dumps(json_field("value", value)))
    if "value_encoding" in field:
        assert field["value_encoding"] == "base64"
        assert base64.b64decode(field["value"]) == value
    else:
        assert field["value"].encode() == value


def test_item_formats_as_json() -> None:
    item = Item(b"a\xff", b"1", 2, 3, 2)
    assert json_item(item) == {
        "key": "Yf8=",
        "key_encoding": "base64",
        "value": "1",
        "create_revision": 2,
        "mod_revision": 3,
        "version": 2,
        "lease": 0,
    }
    assert "value" not in json_item(item, keys_only=True)


@pytest.mark.parametrize(
    ("value", "raw", "written"),
    [
        (b"hello", False, b"hello\n"),
        (b"hello", True, b"hello"),
        (b"", False, b"\n"),
        (b"\x89PNG\xff", False, b"\x89PNG\xff"),
        (b"\x89PNG\xff", True, b"\x89PNG\xff"),
    ],
)
def test_piped_value_gets_newline_only_if_text_and_not_raw(
    value: bytes, raw: bool, written: bytes, capsysbinary: pytest.CaptureFixture[bytes]
) -> None:
    write_value(value, raw=raw)
    assert capsysbinary.readouterr() == (written, b"")


def test_note_is_prefixed_with_program_name(capsys: pytest.CaptureFixture[str]) -> None:
    write_note("listen")
    assert capsys.readouterr().err == "kvorum: listen\n"


def test_undecodable_byte_of_a_path_is_written_unchanged(monkeypatch: pytest.MonkeyPatch) -> None:
    written = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(written, "utf-8", write_through=True))
    escape_unencodable_output()
    write_line("Łódź-\udcff.kvb")
    write_json("Łódź")
    assert written.getvalue() == "Łódź-".encode() + b"\xff.kvb\n" + '"Łódź"\n'.encode()
