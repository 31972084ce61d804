"""Read a sequence of JSON values from a file of any size, in bounded memory.

The standard library parses only complete values. `JsonStream` lets the caller step through the
outer arrays and objects itself, and parses each inner value with the standard library.
"""

import codecs
import io
import json
import re
from collections.abc import Iterator
from typing import BinaryIO

CHUNK_BYTES = 1 << 16
VALUE_CHARACTERS_MAX = 16 << 20
"""The maximum length of one JSON value in the input.

With the default limits, any key and value fit, even if every byte is a six-character escape.
"""
LOOKAHEAD = 64
"""The minimum number of unread characters to buffer, unless the file ends first.

A pattern passed to `JsonStream.starts_with` must not need more characters than this.
"""
_SPACE = re.compile("[ \t\n\ufeff\x1a]*")
"""Matches the whitespace to skip between JSON tokens.

Byte-order marks and DOS end-of-file marks count as whitespace, because they appear in the middle of
concatenated files.
"""
_GZIP = b"\x1f\x8b"


class InputError(ValueError):
    """The input is invalid. `line` is the line number, starting at 1."""

    def __init__(self, line: int, message: str) -> None:
        super().__init__(message)
        self.line = line


class JsonStream:
    """A cursor in a UTF-8 or UTF-16 file that contains JSON values.

    Bytes that are invalid in UTF-8 appear as lone surrogates in the parsed strings.

    >>> stream = JsonStream(io.BytesIO(b'[1, {"a": 2}]'))
    >>> [stream.value() for _ in stream.elements("]")]
    [1, {'a': 2}]
    """

    def __init__(self, file: BinaryIO) -> None:
        head = file.read(4)  # enough to detect the encoding
        if head.startswith(_GZIP):
            raise InputError(1, "the file is compressed; use 'gunzip -c FILE | kvorum import -'")
        decoder = codecs.getincrementaldecoder(json.detect_encoding(head))("surrogateescape")
        self._decoder = io.IncrementalNewlineDecoder(decoder, translate=True)
        self._parse = json.JSONDecoder().raw_decode
        self._file = file
        self._text = self._decoder.decode(head)
        self._position = 0
        self._is_at_end = False
        self.head = head
        """The first four bytes of the file."""
        self.line = 1
        """The number of the line at the cursor."""

    def peek(self) -> str:
        """Skip whitespace and return the next character, or "" at the end of the file."""
        while True:
            space = _SPACE.match(self._text, self._position)
            assert space is not None, "the pattern matches an empty string"
            self._advance(space.end())
            if len(self._text) - self._position >= LOOKAHEAD or not self._read_more():
                return self._text[self._position : self._position + 1]

    def starts_with(self, pattern: re.Pattern[str]) -> bool:
        """Return whether the next few characters match `pattern`, without consuming them."""
        self.peek()  # skips whitespace and fills the buffer
        return pattern.match(self._text, self._position) is not None

    def ended_with(self, text: str) -> bool:
        """Return whether the source of the value that was just consumed ends with `text`."""
        return self._text.endswith(text, 0, self._position)

    def rest(self) -> str:
        """Consume and return the remaining text, for a file that is not JSON."""
        while self._read_more():
            if len(self._text) > VALUE_CHARACTERS_MAX:
                limit = VALUE_CHARACTERS_MAX >> 20
                raise InputError(self.line, f"the file is not JSON, and is larger than {limit} MiB")
        text = self._text[self._position :]
        self._advance(len(self._text))
        return text.removesuffix("\x1a")

    def take(self, expected: str) -> str:
        """Consume and return the next character, which must be one of those in `expected`."""
        found = self.peek()
        if not found or found not in expected:
            raise InputError(
                self.line,
                f"invalid JSON: expected {' or '.join(map(repr, expected))}, but found "
                + (repr(found) if found else "the end of the file; the file is truncated"),
            )
        self._advance(self._position + 1)
        return found

    def elements(self, closing: str) -> Iterator[None]:
        """Yield at each element of the array (`closing` is "]") or object ("}") at the cursor.

        The caller must consume the element.
        """
        self.take("[" if closing == "]" else "{")
        if self.peek() == closing:
            self.take(closing)
            return
        while True:
            self.peek()  # moves `line` to the start of the element
            yield
            if self.take("," + closing) == closing:
                return

    def value(self) -> object:
        self.peek()  # the parser does not skip leading whitespace
        while True:
            try:
                value, end = self._parse(self._text, self._position)
            except json.JSONDecodeError as error:
                # The value may only be incomplete, so retry with more text.
                is_short = len(self._text) - self._position < VALUE_CHARACTERS_MAX
                if not (is_short and self._read_more()):
                    raise self._syntax_error(error) from None
            except RecursionError, ValueError:
                raise InputError(
                    self.line, "the JSON is nested too deeply or has a number that is too long"
                ) from None
            else:
                self._advance(end)
                return value

    def _syntax_error(self, error: json.JSONDecodeError) -> InputError:
        problem = error.msg.removesuffix(" at").removesuffix(" starting").lower()
        if problem == "unterminated string" and not self._is_at_end:
            limit = VALUE_CHARACTERS_MAX >> 20
            return InputError(self.line, f"the entry is larger than {limit} MiB; remove it")
        line = self.line + self._text.count("\n", self._position, error.pos)
        found = self._text[error.pos : error.pos + 20].partition("\n")[0]
        if error.pos == len(self._text):
            where = "at the end of the file; the file is truncated"
        else:
            where = f"at {found!r}" if found else "at the end of the line"
            where += f" on line {line}" if line != self.line else ""
        return InputError(self.line, f"invalid JSON: {problem} {where}")

    def _advance(self, position: int) -> None:
        self.line += self._text.count("\n", self._position, position)
        self._position = position

    def _read_more(self) -> bool:
        """Drop the parsed text, and read at least as much as remains in the buffer. Return False if
        the file had already ended.
        """
        if self._is_at_end:
            return False
        rest = self._text[self._position :]
        # `value` parses an incomplete value again after each read. Doubling the buffer keeps the
        # total time linear.
        data = self._file.read(max(CHUNK_BYTES, len(rest)))
        self._is_at_end = not data
        try:
            self._text = rest + self._decoder.decode(data, final=not data)
        except UnicodeDecodeError as error:
            valid = error.object[: error.start].decode(error.encoding, errors="replace")
            raise InputError(
                self.line + (rest + valid).count("\n"),
                "the text is not valid UTF-16; the file is truncated or is not a text file",
            ) from None
        self._position = 0
        return True
