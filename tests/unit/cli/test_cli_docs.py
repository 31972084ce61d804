"""docs/reference/cli.md against the command line: every verb, option, exit code and example."""

import re
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from kvorum_cli.commands.txn_text import parse
from kvorum_cli.exits import Exit
from kvorum_cli.main import cli
from kvorum_cli.settings import Verb

TEXT = (Path(__file__).resolve().parents[3] / "docs/reference/cli.md").read_text(encoding="utf-8")
SECTIONS = dict(
    re.findall(r"^### (kvorum [a-z -]+)\n(.*?)(?=^##|\Z)", TEXT, re.MULTILINE | re.DOTALL)
)


def verbs(group: click.Group = cli, path: str = "kvorum") -> Iterator[tuple[str, Verb]]:
    for name, command in group.commands.items():
        if isinstance(command, click.Group):
            yield from verbs(command, f"{path} {name}")
        else:
            assert isinstance(command, Verb)
            yield f"{path} {name}", command


def test_every_verb_has_its_section_and_every_section_its_verb() -> None:
    assert sorted(SECTIONS) == sorted(path for path, _ in verbs())


@pytest.mark.parametrize(
    ("path", "verb"), list(verbs()), ids=lambda value: getattr(value, "name", None)
)
def test_every_option_of_a_verb_is_explained_in_its_section(path: str, verb: Verb) -> None:
    own = [parameter for parameter in verb.params if parameter not in verb.global_options]
    options = [option for parameter in own for option in parameter.opts if option.startswith("-")]
    opposites = {option for parameter in own for option in parameter.secondary_opts}
    named = set(re.findall(r"(?<![\w-])--[a-z][a-z-]*", SECTIONS[path]))
    everywhere = {option for parameter in verb.global_options for option in parameter.opts}
    assert named - everywhere - opposites == set(options)


def test_global_options_are_explained() -> None:
    section = TEXT.partition("## Global options")[2].partition("\n## ")[0]
    for parameter in cli.global_options:
        names = (*parameter.opts, *parameter.secondary_opts)
        assert all(f"`{name}" in section for name in names), names


def test_every_exit_code_is_explained() -> None:
    assert re.findall(r"^\| (\d+) \|", TEXT, re.MULTILINE) == [str(int(code)) for code in Exit]


def test_the_txn_of_the_page_is_one() -> None:
    (example,) = re.findall(r"^```\n(when.*?)```", TEXT, re.MULTILINE | re.DOTALL)
    txn = parse(example)
    assert (len(txn.when), len(txn.then), len(txn.otherwise)) == (3, 2, 1)
