"""Compare docs/reference/cli.md with the CLI: help texts, exit codes and the txn example.

``UPDATE_GOLDEN=1`` regenerates the help texts in the page; ``make fix`` sets it.
"""

import os
import re
from pathlib import Path

import click

from kvorum_cli.commands.txn_text import parse
from kvorum_cli.exits import Exit
from kvorum_cli.main import cli
from tests.unit.cli.command_tree import commands

ROOT = Path(__file__).resolve().parents[3]
PAGE = ROOT / "docs/reference/cli.md"
GENERATED = re.compile(r"(<!-- help: ([a-z -]+) -->\n).*?(<!-- end of help -->)", re.DOTALL)
GLOBAL_OPTIONS = re.compile(r"\nGlobal options:\n(?:  .*\n)+")
HOLDING = re.compile(r"(?m)^(  --holding / --no-holding +).*\n(?: {3,}.*\n)*")
WIDTH = 100


def read_page() -> str:
    return PAGE.read_text(encoding="utf-8")


def help_text(path: str) -> str:
    """Return the help of a command, without the text that the page has under an earlier one."""
    command = dict(commands(), kvorum=cli)[path]
    context = click.Context(command, info_name=path, terminal_width=WIDTH, help_option_names=[])
    text = command.get_help(context) + "\n"
    if path != "kvorum put":
        text = HOLDING.sub(r"\1As for 'kvorum put'.\n", text)
    return text if command is cli else GLOBAL_OPTIONS.sub("", text)


def test_help_texts_in_page_match_the_cli() -> None:
    expected = GENERATED.sub(
        lambda block: f"{block[1]}```text\n{help_text(block[2])}```\n{block[3]}", read_page()
    )
    if os.environ.get("UPDATE_GOLDEN") == "1":
        PAGE.write_text(expected, encoding="utf-8")
    assert read_page() == expected, "run `make fix`"


def test_every_command_has_a_section_with_its_help() -> None:
    sections = re.findall(r"^### (kvorum .+)\n\n<!-- help: \1 -->$", read_page(), re.MULTILINE)
    assert sorted(sections) == sorted(dict(commands()))


def test_every_exit_code_is_documented() -> None:
    documented = re.findall(r"^\| (\d+) \|", read_page(), re.MULTILINE)
    assert documented == [str(int(code)) for code in Exit]


def test_txn_example_in_page_parses() -> None:
    (example,) = re.findall(r"^```\n(when.*?)```", read_page(), re.MULTILINE | re.DOTALL)
    txn = parse(example)
    assert (len(txn.when), len(txn.then), len(txn.otherwise)) == (3, 2, 1)


def test_commands_and_options_in_alerts_exist() -> None:
    rules = " ".join((ROOT / "deploy/prometheus/kvorum.rules.yml").read_text("utf-8").split())
    named = re.findall(r"'(kvorum(?: [a-z]+)+)([^']*)'", rules)
    assert named
    for path, arguments in named:
        assert set(re.findall(r"--\S+", arguments)) <= set(help_text(path).split())
