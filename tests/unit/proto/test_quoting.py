"""A shell turns a quoted word back into the same bytes."""

import itertools
import os
import shutil
import subprocess

import pytest

from kvorum_proto.text.quoting import as_typed

PARTS = ["", "a", "7", " ", "  ", "ö", "\udcff", "\xa0", "$(echo x)", *"\n\t\x1b\\'\"`%-!#*~;"]


@pytest.mark.parametrize("shell", ["dash", "bash"])
def test_quoted_word_is_one_unchanged_argument(shell: str) -> None:
    words = [first + second for first, second in itertools.product(PARTS, repeat=2)]
    words += [f"{part}\x1b{part}\n" for part in PARTS] + ["CORP\\dave", "a\\'; echo x; '"]
    line = " ".join(map(as_typed, words))
    assert line.isprintable()
    assert "  " not in line, "an error message would collapse the spaces"
    output = subprocess.check_output([shutil.which(shell) or "sh", "-c", rf"printf '%s\0' {line}"])
    assert output.split(b"\0")[:-1] == list(map(os.fsencode, words))
