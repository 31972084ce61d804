"""Tests for shortening error messages that quote long values."""

from kvorum_proto.text.shorten import MESSAGE_LENGTH_MAX, shorten


def test_readable_message_is_unchanged() -> None:
    endpoints = ", ".join(f"10.0.0.{number}:7400 does not answer" for number in range(100))
    for message in ("", "key 'a' not found", f"/{'directory/' * 20}file is gone", endpoints):
        assert shorten(message) == message


def test_long_word_keeps_both_ends() -> None:
    assert shorten(f"key {'a' * 100}{'b' * 9000}{'c' * 100} begins with a zero byte") == (
        f"key {'a' * 60}...{'c' * 20} begins with a zero byte"
    )


def test_long_message_keeps_start_and_end() -> None:
    message = shorten(f"the key is {'no word ' * 1_000_000} and begins with a zero byte")
    assert len(message) <= MESSAGE_LENGTH_MAX + 3
    assert message.startswith("the key is")
    assert message.endswith("begins with a zero byte")
