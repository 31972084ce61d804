"""The .env files of `kvorum import` and `kvorum scan --env`."""

import io
import subprocess

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvorum_cli.commands.env_files import env_line
from kvorum_cli.commands.json_stream import InputError
from kvorum_cli.commands.key_files import EntryReader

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
    (4, "URL", "postgres://$USER@${HOST}/a#b"),
    (5, "EMPTY", ""),
    (6, "SPACED", "two words"),
    (7, "SINGLE", r"$1 \n #"),
    (8, "DOUBLE", 'tab\t "q" $1 \\$2'),
    (10, "KEY", "first\ngröße"),
    (12, "PORT", "05432"),
]


def read(data):
    entries = EntryReader(io.BytesIO(data))
    return [(line, entry.key.decode(), entry.value.decode()) for line, entry in entries]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("ending", ["\n", "\r\n"])
def test_file_is_read_without_expanding_variables(encoding, ending):
    assert read(FILE.replace("\n", ending).encode(encoding)) == EXPECTED


@pytest.mark.parametrize(
    "bad",
    [b"NAME", b"NAME: secret", b'NAME="secret', b"NAME='a' secret", b'"NAME"=1', b"=1", b"N=\xfc"],
)
def test_unreadable_line_is_reported_with_its_number_but_not_its_value(bad):
    with pytest.raises(InputError) as raised:
        read(b"\nA='1\n2'\n\n" + bad + b"\nB=2\n")
    assert raised.value.line == 5
    assert "secret" not in str(raised.value)


@settings(max_examples=40)
@given(
    st.lists(st.text("'\"\\$`#\n\t !(){}=anü\u2028\ufeff", max_size=8), min_size=20, max_size=20)
)
def test_shell_and_import_read_the_printed_values(values):
    names = [f"V{number}" for number in range(len(values))]
    lines = (env_line(n.encode(), v.encode()) for n, v in zip(names, values, strict=True))
    text = "\n".join(lines)
    assert [value for _, _, value in read(text.encode())] == values
    script = f"{text}\nprintf '%s\\0' " + " ".join(f'"${name}"' for name in names)
    printed = subprocess.run(["sh"], input=script.encode(), capture_output=True, check=True).stdout
    assert printed.decode().split("\0")[:-1] == values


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
    ],
)
def test_key_that_is_not_a_variable_is_rejected(name, value, message):
    with pytest.raises(ValueError, match=message):
        env_line(name, value)
