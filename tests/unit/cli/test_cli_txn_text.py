"""Tests for the txn text parser: its syntax and its error messages."""

import pytest

from kvorum import (
    AsyncClient,
    Compare,
    Delete,
    DeleteRange,
    Get,
    Increment,
    Operation,
    Put,
    Scan,
    Txn,
)
from kvorum_cli.commands.txn_text import TxnSyntaxError, parse


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ('delete prefix ""', "covers every key"),
        ('delete from ""', "covers every key"),
        ('delete from "\\x01" onward', "covers every key"),
        ("delete from tmp/", "has no end"),
        ("put greeting 'hello'", "single quotes"),
        ("put 'two words'", "single quotes"),
        ('put a "two\nlines"', r"write \\n for a line break"),
    ],
)
def test_probable_mistake_is_rejected(line: str, message: str) -> None:
    with pytest.raises(TxnSyntaxError, match=message):
        operation(line)


def test_explicit_form_of_a_probable_mistake_is_accepted() -> None:
    assert operation("delete from a onward") == DeleteRange(start=b"a")
    assert operation("put a \"'hello'\"") == Put(b"a", b"'hello'")
    assert operation("put a O'Neil") == Put(b"a", b"O'Neil")
    for relation, value in (('> "29"', b"29"), ("= 29", b"29"), ("< 0029", b"0029")):
        assert parse(f"when\nvalue a {relation}\nthen\nget a").when[0].message.value == value


@pytest.mark.parametrize("relation", ["> 29", "< -1", "> 0", "< 2.5"])
def test_ordering_a_value_by_a_plain_number_is_rejected(relation: str) -> None:
    with pytest.raises(TxnSyntaxError, match="compared as bytes"):
        parse(f"when\nvalue a {relation}\nthen\nget a")


def test_error_for_an_integer_operand_of_the_sdk_recommends_increment() -> None:
    with pytest.raises(TypeError, match=r"as bytes.*increment with a minimum"):
        AsyncClient.value("balance") > 29  # noqa: B015 - the comparison raises


def test_delete_all_keys_differs_from_deleting_the_key_all() -> None:
    assert operation("delete all keys") == DeleteRange(everything=True)
    assert operation("delete all") == Delete(b"all")


def operation(line: str) -> Operation:
    """Parse `line` as the only operation under 'then'."""
    (only,) = parse(f"then\n  {line}").then
    return only


def condition(line: str) -> Compare:
    """Parse `line` as the only condition under 'when'."""
    (only,) = parse(f"when\n  {line}\nthen\n  get x").when
    return only


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("put a 1", Put(b"a", b"1")),
        ('put "a b" "say \\"hi\\""', Put(b"a b", b'say "hi"')),
        (r'put a "\x00\xff\n\\"', Put(b"a", b"\x00\xff\n\\")),
        ('put a ""', Put(b"a", b"")),
        ("put größe 1", Put("größe".encode(), b"1")),
        ("put a 1 # comment", Put(b"a", b"1")),
        ("put a b#c", Put(b"a", b"b#c")),
        ("put a 1 ttl 1h30m", Put(b"a", b"1", ttl=5400)),
        ("put a 1 ttl 500ms", Put(b"a", b"1", ttl=0.5)),
        ("put a 1 ttl 60", Put(b"a", b"1", ttl=60)),
        ("put a 1 lease 4711", Put(b"a", b"1", lease=4711)),
        ("get a", Get(b"a")),
        ("delete a", Delete(b"a")),
        ('delete "prefix"', Delete(b"prefix")),
        ("delete prefix a/", DeleteRange(prefix=b"a/")),
        ("delete from a to c", DeleteRange(start=b"a", end=b"c")),
        ("scan from a", Scan(start=b"a")),
        ("scan prefix a/ limit 3 reverse keys-only count",
         Scan(prefix=b"a/", limit=3, reverse=True, keys_only=True, count_only=True)),
        ("incr a", Increment(b"a")),
        ("incr a by -2 min -5 max +5", Increment(b"a", -2, -5, 5)),
        ("incr a max 5", Increment(b"a", 1, None, 5)),
    ],
)  # fmt: skip
def test_operation_is_parsed(line: str, expected: Operation) -> None:
    assert operation(line) == expected


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("value a = 1", AsyncClient.value("a") == "1"),
        ('value a != ""', AsyncClient.value("a") != ""),
        ("version a < 3", AsyncClient.version("a") < 3),
        ("create_revision a > 3", AsyncClient.create_revision("a") > 3),
        ("mod_revision a = 7", AsyncClient.mod_revision("a") == 7),
        ("absent a", AsyncClient.version("a") == 0),
        ("exists a", AsyncClient.version("a") > 0),
    ],
)
def test_condition_is_parsed(line: str, expected: Compare) -> None:
    assert condition(line).message == expected.message


def test_nested_txn_is_parsed() -> None:
    txn = parse(
        """
        # a comment, then nothing

        when
          absent a
        then
          put a 1
          txn
            when
              exists b
            then
              delete b
          end
          get a
        else
          get b
        """
    )
    first, nested, last = txn.then
    assert (first, last) == (Put(b"a", b"1"), Get(b"a"))
    assert isinstance(nested, Txn)
    assert nested.then == (Delete(b"b"),)
    assert txn.otherwise == (Get(b"b"),)


def test_crlf_and_quoted_heading_word_are_accepted() -> None:
    assert parse('then\r\n  get "then"\r\n').then == (Get(b"then"),)


@pytest.mark.parametrize(
    ("text", "line", "message"),
    [
        ("", 1, "the txn does nothing: put operations under 'then'"),
        ("when\n absent a", 1, "the txn does nothing: put operations under 'then'"),
        ("put a 1", 1, "'put' appears before the first heading; begin with 'when' or 'then'"),
        ("then\n" + "txn\nthen\n" * 1000, 64, "txns are nested more than 32 deep"),
        ("then\n" + " put a 1\n" * 100_000, 100_001, (
"the txn is too long; "
        "it may have at most 100000 lines"
)),
        ("then\n put a 1" + " 1" * 1_000_000, 2,
         "the word '1' is not expected after the end of the statement; quote a key or value "
         "that contains spaces"),
        ("wehn\n", 1, "'wehn' appears before the first heading; begin with 'when' or 'then'; "
         "did you mean 'when'?"),
        ("then\n\n putt a 1", 3, "'putt' is not an operation; use one of put, get, delete, scan, "
         "incr, txn; did you mean 'put'?"),
        ("when\n valeu a = 1", 2, "'valeu' is not a condition; use value, version, "
         "create_revision, mod_revision, exists or absent; did you mean 'value'?"),
        ("when\n value a == 1", 2, "in a condition, the key must be followed by one of = != < >; "
            "write 'value KEY = ...'"),
        ("when\n version a = x", 2, "the number is 'x', but must be an integer"),
        ("when\n value a", 2,
         "incomplete statement: the relation is missing at the end of the line"),
        ("then\n put a", 2, "incomplete statement: the value is missing at the end of the line"),
        ("then\n put a b c", 2,
         "the word 'c' is not expected after the end of the statement; quote a key or value that "
         "contains spaces"),
        ("then\n delete prefix", 2,
         "incomplete statement: the prefix is missing at the end of the line"),
        ("then\n scan a", 2, "scan must be followed by 'prefix ...' or 'from ... to ...'"),
        ("then\n scan prefix a limit -1", 2,
         "invalid 'limit' in a scan statement: the limit is -1; it must be from 1 to 4294967295, "
         "or omit 'limit' to scan without one"),
        ("then\n incr a by one", 2, "the number is 'one', but must be an integer"),
        ('then\n put a "b', 2, "the line ends inside quotes; close them, and write \\n for a line "
         "break"),
        ('then\n put a b"c"', 2, "unbalanced quotes at 'b\"c\"'; put quotes around the whole "
         'word, and write \\" for a quote inside it'),
        ('then\n put a "\\q"', 2, '\\q is not a valid escape; use \\n \\t \\r \\" \\\\ and \\xNN'),
        ("then\nthen", 2, "the line 'then' appears twice in this txn; merge the two sections"),
        ("then\n get a\nwhen", 3, "'when' must come before 'then' and 'else'"),
        ("then\n get a\nend", 3, "'end' has no matching 'txn' line"),
        ("then\n txn\n then\n  get a", 4, "the txn that starts on line 2 has no 'end' line"),
        ("then\n txn\n end", 2, "the txn does nothing: put operations under 'then'"),
        ("when\n exists a\n put a 1", 3,
         "'put' is an operation, but is in the txn's list of conditions; "
         "add the line 'then' before it"),
    ],
)  # fmt: skip
def test_syntax_error_reports_line_number(text: str, line: int, message: str) -> None:
    with pytest.raises(TxnSyntaxError) as raised:
        parse(text)
    assert (raised.value.line, str(raised.value)) == (line, message)


@pytest.mark.parametrize("start", ["", "when\n  "])
def test_condition_in_the_syntax_of_etcdctl_is_rejected_with_ours(start: str) -> None:
    with pytest.raises(TxnSyntaxError, match=r"etcdctl's syntax.*'mod_revision KEY = 1'"):
        parse(start + 'mod("a") = "1"\n\nput a 2\n')


def test_number_may_be_quoted() -> None:
    text = "when\n version a = {0}0{0}\nthen\n incr a by {0}-5{0}"
    txn = parse(text.format('"'))
    assert repr(txn.when) == repr(parse(text.format("")).when)
    assert txn.then == (Increment(b"a", -5),)
