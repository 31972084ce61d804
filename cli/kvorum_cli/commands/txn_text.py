"""Parse the input of ``kvorum txn`` into an SDK ``Txn``.

The grammar is in docs/reference/cli.md. It is deliberately small; range comparisons are available
only in the SDK. Every error is a :class:`TxnSyntaxError` with a line number.
"""

import difflib
import math
import operator
import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from kvorum import (
    AsyncClient,
    Compare,
    Delete,
    DeleteRange,
    Field,
    Get,
    Increment,
    Operation,
    Put,
    Scan,
    Txn,
)
from kvorum_proto.text.amounts import parse_seconds

_WORD = re.compile(r'"(?P<quoted>(?:[^"\\]|\\.)*)"(?=\s|$)|(?P<bare>[^\s"]+)(?=\s|$)')
_ESCAPE = re.compile(r"\\(x[0-9A-Fa-f]{2}|.)")
_ESCAPED: Final = {"n": "\n", "t": "\t", "r": "\r", '"': '"', "\\": "\\"}
_RELATIONS: Final[dict[str, Callable[[Field, bytes | int], object]]] = {
    "=": operator.eq,
    "!=": operator.ne,
    "<": operator.lt,
    ">": operator.gt,
}
_FIELDS: Final[dict[str, Callable[[bytes], Field]]] = {
    "value": AsyncClient.value,
    "version": AsyncClient.version,
    "create_revision": AsyncClient.create_revision,
    "mod_revision": AsyncClient.mod_revision,
}
_HEADINGS: Final = ("when", "then", "else")
_OPERATIONS: Final = ("put", "get", "delete", "scan", "incr", "txn")
_INTEGER = re.compile(r"[+-]?[0-9]{1,19}")
_PLAIN_NUMBER = re.compile(r"[+-]?(0|[1-9][0-9]*)(\.[0-9]+)?")
"""Excludes zero-padded numbers, whose bytes sort in numeric order."""
_ETCDCTL_CONDITION = re.compile(r'\s*[a-z_]+\("')
_OPEN_QUOTE = re.compile(r'"(?:[^"\\]|\\.)*\\?')


DEPTH_MAX: Final = 32
LINES_MAX: Final = 100_000
WORDS_MAX: Final = 20
"""Further words of a line are ignored. Valid statements are shorter, so such a line still fails."""


class TxnSyntaxError(ValueError):
    """A syntax error. `line` starts at 1."""

    def __init__(self, line: int, message: str) -> None:
        super().__init__(message)
        self.line = line


@dataclass(frozen=True, slots=True)
class Word:
    """One word of a txn file. Only an unquoted word can be a keyword."""

    text: str
    quoted: bool

    @property
    def keyword(self) -> str:
        return "" if self.quoted else self.text

    @property
    def data(self) -> bytes:
        return self.text.encode(errors="surrogateescape")


@dataclass(slots=True)
class Statement:
    line: int
    words: list[Word]

    def error(self, message: str) -> TxnSyntaxError:
        return TxnSyntaxError(self.line, message)

    def take(self, what: str) -> Word:
        """Consume the next word. `what` describes it in the error if the line has ended."""
        if not self.words:
            raise self.error(f"incomplete statement: {what} is missing at the end of the line")
        return self.words.pop(0)

    def take_keyword(self, keyword: str) -> bool:
        if self.words and self.words[0].keyword == keyword:
            self.words.pop(0)
            return True
        return False

    def take_integer(self, what: str) -> int:
        word = self.take(what)
        if not _INTEGER.fullmatch(word.text):
            raise self.error(f"{what} is {word.text!r}, but must be an integer")
        return int(word.text)

    def take_ttl(self) -> float:
        """Consume a duration, and return it in seconds."""
        text = self.take("the ttl").text
        try:
            ttl = parse_seconds(text)
        except ValueError as error:
            raise self.error(f"the ttl {error}") from None
        if not 0 < ttl < math.inf:
            raise self.error(f"the ttl is {text}; it must be finite and more than 0")
        return ttl

    def end(self) -> None:
        if self.words:
            raise self.error(
                f"the word {self.words[0].text!r} is not expected after the end of the statement; "
                "quote a key or value that contains spaces"
            )


@dataclass(slots=True)
class _Draft:
    """A txn whose lines are still being parsed."""

    line: int
    heading: str = ""
    """The heading of the current section, or "" before the first one."""
    seen: list[str] = field(default_factory=list)
    when: list[Compare] = field(default_factory=list)
    then: list[Operation] = field(default_factory=list)
    otherwise: list[Operation] = field(default_factory=list)

    def finish(self) -> Txn:
        if not (self.then or self.otherwise):
            raise TxnSyntaxError(self.line, "the txn does nothing: put operations under 'then'")
        return Txn(when=tuple(self.when), then=tuple(self.then), otherwise=tuple(self.otherwise))


def parse(text: str) -> Txn:
    """Parse `text`.

    >>> txn = parse('''
    ... when
    ...   value greeting = "hello world"
    ... then
    ...   delete greeting
    ... else
    ...   get greeting
    ... ''')
    >>> txn.then, txn.otherwise
    ((Delete(key=b'greeting', previous=False),), (Get(key=b'greeting'),))
    """
    open_txns = [_Draft(line=1)]
    last = 1
    for statement in _statements(text):
        last = statement.line
        draft = open_txns[-1]
        keyword = statement.words[0].keyword
        if keyword == "end" and len(statement.words) == 1:
            if len(open_txns) == 1:
                raise statement.error("'end' has no matching 'txn' line")
            nested = open_txns.pop().finish()
            _branch(open_txns[-1], statement).append(nested)
        elif keyword in _HEADINGS and len(statement.words) == 1:
            _begin_heading(draft, keyword, statement)
        elif draft.heading == "when":
            draft.when.append(_condition(statement))
        elif keyword == "txn":
            _branch(draft, statement)  # rejects a txn before the first heading
            statement.words.pop(0)
            statement.end()
            if len(open_txns) == DEPTH_MAX:
                raise statement.error(f"txns are nested more than {DEPTH_MAX} deep")
            open_txns.append(_Draft(line=statement.line))
        else:
            _branch(draft, statement).append(_operation(statement))
    if len(open_txns) > 1:
        raise TxnSyntaxError(
            last, f"the txn that starts on line {open_txns[-1].line} has no 'end' line"
        )
    return open_txns[0].finish()


# --- Lines and words ---


def _statements(text: str) -> Iterator[Statement]:
    if text.count("\n") > LINES_MAX:
        raise TxnSyntaxError(
            LINES_MAX + 1, f"the txn is too long; it may have at most {LINES_MAX} lines"
        )
    for number, line in enumerate(text.split("\n"), 1):
        if _ETCDCTL_CONDITION.match(line):
            raise TxnSyntaxError(
                number,
                "this is etcdctl's syntax; write the line 'when', conditions such as "
                "'mod_revision KEY = 1' or 'value KEY = text', the line 'then', and the operations",
            )
        words = list(islice(_words(number, line), WORDS_MAX))
        bare = [word.keyword for word in words]
        if any(word.startswith("'") for word in bare) and any(word.endswith("'") for word in bare):
            raise TxnSyntaxError(
                number,
                "single quotes do not quote a word; use double quotes, also around a word that "
                "includes single quotes",
            )
        if words:
            yield Statement(number, words)


def _words(number: int, line: str) -> Iterator[Word]:
    position = 0
    while True:
        while position < len(line) and line[position].isspace():
            position += 1
        if position == len(line) or line[position] == "#":
            return
        match = _WORD.match(line, position)
        if match is None and _OPEN_QUOTE.fullmatch(line, position):
            raise TxnSyntaxError(
                number,
                "the line ends inside quotes; close them, and write \\n for a line break",
            )
        if match is None:
            raise TxnSyntaxError(
                number,
                f"unbalanced quotes at {line[position : position + 20]!r}; put quotes around the "
                'whole word, and write \\" for a quote inside it',
            )
        quoted = match["quoted"]
        if quoted is None:
            yield Word(match["bare"], quoted=False)
        else:
            yield Word(_unescape(number, quoted), quoted=True)
        position = match.end()


def _unescape(number: int, text: str) -> str:
    def replace(match: re.Match[str]) -> str:
        escape = match[1]
        if len(escape) == 3:  # xNN
            return bytes((int(escape[1:], 16),)).decode(errors="surrogateescape")
        if escape not in _ESCAPED:
            raise TxnSyntaxError(
                number, f'\\{escape} is not a valid escape; use \\n \\t \\r \\" \\\\ and \\xNN'
            )
        return _ESCAPED[escape]

    return _ESCAPE.sub(replace, text)


def _suggestion(word: str, candidates: Iterable[str]) -> str:
    close_matches = difflib.get_close_matches(word[:20], list(candidates), n=1, cutoff=0.5)
    return f"; did you mean {close_matches[0]!r}?" if close_matches else ""


# --- Statements ---


def _begin_heading(draft: _Draft, heading: str, statement: Statement) -> None:
    if heading in draft.seen:
        raise statement.error(
            f"the line {heading!r} appears twice in this txn; merge the two sections"
        )
    if heading == "when" and draft.seen:
        raise statement.error("'when' must come before 'then' and 'else'")
    draft.seen.append(heading)
    draft.heading = heading


def _branch(draft: _Draft, statement: Statement) -> list[Operation]:
    match draft.heading:
        case "then":
            return draft.then
        case "else":
            return draft.otherwise
        case _:
            word = statement.words[0].text if statement.words else "end"
            raise statement.error(
                f"{word!r} appears before the first heading; begin with 'when' or 'then'"
                + _suggestion(word, _HEADINGS)
            )


def _condition(statement: Statement) -> Compare:
    name = statement.take("the condition").text
    if name in ("exists", "absent"):
        version = AsyncClient.version(statement.take("the key").data)
        statement.end()
        return version == 0 if name == "absent" else version > 0
    if name in _OPERATIONS:
        raise statement.error(
            f"{name!r} is an operation, but is in the txn's list of conditions; add the line "
            "'then' before it"
        )
    if name not in _FIELDS:
        candidates = (*_FIELDS, "exists", "absent", *_HEADINGS)
        raise statement.error(
            f"{name!r} is not a condition; use {', '.join(_FIELDS)}, exists or absent"
            + _suggestion(name, candidates)
        )
    key = statement.take("the key").data
    relation = statement.take("the relation").keyword
    if relation not in _RELATIONS:
        raise statement.error(
            f"in a condition, the key must be followed by one of {' '.join(_RELATIONS)}; write "
            f"'{name} KEY = ...'"
        )
    operand = (
        _compared_value(statement, relation)
        if name == "value"
        else statement.take_integer("the number")
    )
    statement.end()
    compare = _RELATIONS[relation](_FIELDS[name](key), operand)
    assert isinstance(compare, Compare), "comparing a field makes a condition"
    return compare


def _compared_value(statement: Statement, relation: str) -> bytes:
    value = statement.take("the value")
    if relation in ("<", ">") and _PLAIN_NUMBER.fullmatch(value.keyword):
        raise statement.error(
            "values are compared as bytes, so 4 > 29; bound a number with 'incr KEY by N min M', "
            f'or write "{value.text}" in quotes to compare bytes'
        )
    return value.data


def _operation(statement: Statement) -> Operation:
    name = statement.take("the operation").text
    operation: Operation
    match name:
        case "put":
            operation = _put(statement)
        case "get":
            operation = Get(statement.take("the key").data)
        case "delete":
            operation = _delete(statement)
        case "scan":
            operation = _scan(statement)
        case "incr":
            operation = _increment(statement)
        case _:
            candidates = (*_OPERATIONS, *_HEADINGS, "end")
            raise statement.error(
                f"{name!r} is not an operation; use one of {', '.join(_OPERATIONS)}"
                + _suggestion(name, candidates)
            )
    statement.end()
    return operation


def _put(statement: Statement) -> Operation:
    key = statement.take("the key").data
    value = statement.take("the value").data
    if statement.take_keyword("lease"):
        return Put(key, value, lease=statement.take_integer("the lease"))
    ttl = statement.take_ttl() if statement.take_keyword("ttl") else None
    return Put(key, value, ttl=ttl)


def _range(statement: Statement) -> tuple[bytes | None, bytes | None, bytes | None] | None:
    """Parse ``prefix KEY`` or ``from KEY [to KEY]`` into `(start, end, prefix)`, if present."""
    if statement.take_keyword("prefix"):
        return None, None, statement.take("the prefix").data
    if statement.take_keyword("from"):
        start = statement.take("the first key").data
        end = (
            statement.take("the key after the last").data if statement.take_keyword("to") else None
        )
        return start, end, None
    return None


def _delete(statement: Statement) -> Operation:
    # Two words, because "delete all" deletes the key named "all".
    if [word.keyword for word in statement.words] == ["all", "keys"]:
        statement.words.clear()
        return DeleteRange(everything=True)
    bounds = _range(statement)
    if bounds is None:
        return Delete(statement.take("the key").data)
    start, end, prefix = bounds
    # No key sorts before 0x01, because keys that start with a zero byte are reserved.
    if prefix == b"" or (start in (b"", b"\x01") and end is None):
        raise statement.error(
            "this range covers every key; write 'delete all keys' if that is intended"
        )
    if prefix is None and end is None and not statement.take_keyword("onward"):
        raise statement.error(
            "the range has no end; add 'to KEY', add 'onward' to delete all later keys, or write "
            "'delete prefix'"
        )
    return DeleteRange(start=start, end=end, prefix=prefix)


def _scan(statement: Statement) -> Operation:
    bounds = _range(statement)
    if bounds is None:
        raise statement.error("scan must be followed by 'prefix ...' or 'from ... to ...'")
    start, end, prefix = bounds
    limit = statement.take_integer("the limit") if statement.take_keyword("limit") else 0
    if not 0 <= limit < 1 << 32:
        raise statement.error(
            f"invalid 'limit' in a scan statement: the limit is {limit}; it must be from 1 to "
            f"{(1 << 32) - 1}, or omit 'limit' to scan without one"
        )
    return Scan(
        start=start,
        end=end,
        prefix=prefix,
        limit=limit,
        reverse=statement.take_keyword("reverse"),
        keys_only=statement.take_keyword("keys-only"),
        count_only=statement.take_keyword("count"),
    )


def _increment(statement: Statement) -> Operation:
    key = statement.take("the key").data
    by = statement.take_integer("the number") if statement.take_keyword("by") else 1
    low = statement.take_integer("the minimum") if statement.take_keyword("min") else None
    high = statement.take_integer("the maximum") if statement.take_keyword("max") else None
    return Increment(key, by, low, high)
