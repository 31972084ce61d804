"""The .env files of `kvorum import` and `kvorum scan --env`."""

import io
import subprocess
import sys
from contextlib import suppress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvorum_cli.commands.env_files import env_line
from kvorum_cli.commands.json_stream import InputError
from kvorum_cli.commands.key_files import EntryReader
from kvorum_cli.exits import Stop

FILE = r"""
# database
export HOST=db1   # primary
URL=postgres://$USER@${HOST}/a#b
EMPTY= # none
SPACED = two words
SINGLE='$1 \n #'
DOUBLE="tab\t \"q\" \$1 \\$2"

KEY="first
größe"
PORT=05432
"""
EXPECTED = [
    (3, "HOST", "db1"),
    (4, "URL", "postgres://$USER@db1/a#b"),
    (5, "EMPTY", ""),
    (6, "SPACED", "two words"),
    (7, "SINGLE", r"$1 \n #"),
    (8, "DOUBLE", 'tab\t "q" \\$1 \\$2'),
    (10, "KEY", "first\ngröße"),
    (12, "PORT", "05432"),
]


def read(data, reader=None):
    entries = EntryReader(io.BytesIO(data), may_be_env=True, env_reader=reader)
    return [(line, entry.key.decode(), entry.value.decode()) for line, entry in entries]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("ending", ["\n", "\r\n"])
def test_file_is_read_as_by_python_dotenv(encoding, ending):
    assert read(FILE.replace("\n", ending).encode(encoding), "dotenv") == EXPECTED


@pytest.mark.parametrize(
    ("written", "value"),
    [
        ("'pa$word'", "pa$word"),
        ("'${HOME}/${UNSET}' # in $HOME", "${HOME}/${UNSET}"),
        (r"'it\'s \$5\n'", r"it's \$5\n"),
        ("${LITERAL}", "${NAME}"),
        ("5 # costs $5, or '${UNSET}'", "5"),
        (r"^\w+$", r"^\w+$"),
        ('"5 $ or 5$"', "5 $ or 5$"),
        (r'"C:\\${NAME}"', r"C:\ada"),
        ('"it\'s ${NAME}"', "it's ada"),
        ('{"user": "${NAME}"}', '{"user": "ada"}'),
        ("${UNSET:-http://a:80/}${NAME:-b}${EMPTY:-}", "http://a:80/ada"),
    ],
)
def test_ordinary_dollar_needs_no_reader(written, value):
    text = f"NAME=ada\nEMPTY=\nLITERAL='${{NAME}}'\nexport VALUE = {written}\n"
    assert read(text.encode())[-1] == (4, "VALUE", value)


@pytest.mark.parametrize(
    ("written", "value"),
    [
        (r'"secret\$word"', r"secret\$word"),
        ("secret$NAME", "secret$NAME"),
        ('"$2b$12$secret"', "$2b$12$secret"),
        ("$(secret)", "$(secret)"),
        ("$'secret'", "$'secret'"),
        ("secret'${NAME}'", "secret'ada'"),
        ("${UNSET:=secret}", "${UNSET:=secret}"),
        ("${EMPTY:-secret}", ""),
        ("${UNSET:-a${NAME}b}", "a${NAMEb}"),
        (r"'secret\\'", "secret\\"),
        ("'${:-$}{secret}'", "${secret}"),
    ],
)
def test_value_that_sh_reads_differently_needs_a_reader(written, value):
    data = f"NAME=ada\nEMPTY=\nVALUE={written}\n".encode()
    with pytest.raises(InputError, match=r"VALUE.*--env-reader dotenv") as raised:
        read(data)
    assert raised.value.line == 3
    assert "secret" not in str(raised.value)
    assert read(data, "dotenv")[-1] == (3, "VALUE", value)


@settings(max_examples=40)
@given(
    st.lists(
        st.tuples(
            st.sampled_from("'\""),
            st.lists(
                st.sampled_from(
                    [*"$$${}:-=#?!*@(/ 1AE\nü", "${A", "${E", "${U", ":-", "\\$", "\\\\"]
                ),
                max_size=6,
            ),
        ),
        min_size=50,
        max_size=50,
    )
)
def test_quoted_value_is_rejected_or_read_as_by_sh(cases):
    start = "A=a\nE=\n"
    script = start
    values = []
    for quote, parts in cases:
        line = f"V={quote}{''.join(parts)}{quote}\n"
        with suppress(InputError):
            values.append(read((start + line).encode())[-1][2])
            script += f"{line}printf '%s\\0' \"$V\"\n"
    assert (
        subprocess.check_output(["sh"], input=script.encode()).decode().split("\0")[:-1] == values
    )


@pytest.mark.parametrize(
    "bad",
    [b"NAME", b"NAME: secret", b'NAME="secret', b"NAME='a' secret", b'"NAME"=1', b"=1", b"N=\xfc"],
)
def test_unreadable_line_is_reported_with_its_number_but_not_its_value(bad):
    with pytest.raises(InputError) as raised:
        read(b"\nA='1\n2'\n\n" + bad + b"\nB=2\n")
    assert raised.value.line == 5
    assert "secret" not in str(raised.value)


def test_reference_is_expanded_from_earlier_lines_the_environment_or_a_default(monkeypatch):
    monkeypatch.setenv("OUTER", "o")
    text = b"# ${NONE}\nA=${LATER:-d}\nLATER=1\nA=${A}${LATER}${OUTER}\n"
    assert [value for _, _, value in read(text)] == ["d1o", "1"]


@pytest.mark.parametrize("line", [b"B=${LATER}", b'B="x${LATER}"', b"A=${LATER}\nB=${A}\nA=2"])
def test_undefined_reference_is_rejected(line):
    with pytest.raises(InputError, match=r"\$\{LATER\} is not defined") as raised:
        read(b"\nA=1\n" + line + b"\nLATER=1\n")
    assert raised.value.line == 3


def test_missing_extra_is_named(monkeypatch):
    monkeypatch.setitem(sys.modules, "dotenv.parser", None)
    with pytest.raises(Stop, match=r" install .*\[dotenv\]"):
        read(b"A=1")


@pytest.mark.parametrize("reader", [None, "sh", "dotenv"])
@settings(max_examples=40)
@given(
    st.lists(
        st.lists(st.sampled_from([*"'\"\\$`#\n\t !(){}=anü\u2028\ufeff", "${", ":-"]), max_size=8),
        min_size=20,
        max_size=20,
    )
)
def test_reader_gets_the_printed_values(reader, parts):
    values = {f"V{number}": "".join(value) for number, value in enumerate(parts)}
    lines = {}
    for name, value in values.items():
        with suppress(*[] if reader else [ValueError]):
            lines[name] = env_line(name.encode(), value.encode(), reader)
    text = "\n".join(lines.values())
    expected = [values[name] for name in lines]
    if reader != "sh":
        assert [value for _, _, value in read(text.encode(), reader)] == expected
    for name, line in lines.items():
        with suppress(*[InputError] if reader else []):
            assert read(line.encode()) == [(1, name, values[name])]
    if reader != "dotenv" and lines:
        script = f"{text}\nprintf '%s\\0' " + " ".join(f'"${name}"' for name in lines)
        printed = subprocess.check_output(["sh"], input=script.encode())
        assert printed.decode().split("\0")[:-1] == expected


def test_single_backslash_and_dollar_need_no_reader():
    assert env_line(b"A", rb"^\w+\.org$") == r"A='^\w+\.org$'"


@pytest.mark.parametrize(
    ("name", "value", "message"),
    [
        (b"db/host", b"", "only letters"),
        (b"1A", b"", "digit"),
        (b"A\n", b"", "only letters"),
        (b"", b"", "only letters"),
        (b"A", b"\xff", "0xff"),
        (b"A", b"a\r\n", "0x0d"),
        (b"A", b"\x00", "0x00"),
        *((b"A", value, "--env-reader") for value in (b"it's", b"${A}", b"a\\\\b", b"a\\")),
    ],
)
def test_key_that_is_not_a_variable_is_rejected(name, value, message):
    with pytest.raises(ValueError, match=message):
        env_line(name, value)
