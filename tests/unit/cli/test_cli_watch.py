"""Tests for formatting watch events as text, JSON and environment variables."""

import pytest

from kvorum import Event, Item
from kvorum_cli.commands.watch import json_event, text_event
from kvorum_cli.views.output import as_variable

BEFORE = Item(b"a", b"old", 2, 3, 2)
PUT = Event("put", b"a", b"new\n", 4, BEFORE, create_revision=2, version=3, lease=7)
DELETE = Event("delete", b"a", b"", 5, Item(b"a", b"", 2, 4, 3))
CREATE = Event("put", b"\xff", b"", 6, None, create_revision=6, version=1)


@pytest.mark.parametrize(
    ("event", "without_previous", "with_previous"),
    [
        (PUT, r"4	put	a	new\n", r"4	put	a	new\n	old"),
        (DELETE, "5	delete	a", "5	delete	a"),
        (CREATE, r"6	put	\xff", r"6	put	\xff"),
    ],
)
def test_event_formats_as_line(event: Event, without_previous: str, with_previous: str) -> None:
    assert text_event(event, previous=False) == without_previous
    assert text_event(event, previous=True) == with_previous


def test_event_formats_as_json() -> None:
    encoded = json_event(PUT, previous=True)
    assert {name: encoded[name] for name in ("kind", "revision", "value", "lease")} == {
        "kind": "put", "revision": 4, "value": "new\n", "lease": 7,
    }  # fmt: skip
    assert isinstance(encoded["previous"], dict)
    assert encoded["previous"]["value"] == "old"
    assert json_event(CREATE, previous=True)["previous"] is None
    assert json_event(DELETE, previous=False) == {"kind": "delete", "revision": 5, "key": "a"}


def test_key_in_variable_is_escaped_only_if_needed() -> None:
    assert as_variable(b"a\\b") == "a\\b"
    assert as_variable(b"a\\\x00") == r"a\\\x00", "a variable cannot contain a NUL byte"
