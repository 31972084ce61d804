"""The options and the variable that choose a command's namespace."""

import shlex
import sys

import pytest

from kvorum_cli.main import run
from tests.unit.cli.command_tree import commands

WRITES = [
    "put app/a new",
    "delete --prefix app/",
    "cas app/a --expect old --set new",
    "incr n",
    "txn",
    "lock a -- true",
    "locks break a 1",
    "elect a -- true",
    "watch app/a --present --limit 1 --exec true",
    "queue push a 1",
    "queue pop a",
    "counter add a",
    "revert --everything --to 1 --yes",
    "import -",
    "bench put",
]


def test_commands_that_write_reject_an_empty_namespace(kvorum):
    kvorum("put", "app/a", "old")
    for command in WRITES:
        assert "use --no-namespace" in kvorum("--namespace", "", *command.split(), code=2), command
    assert kvorum("scan", "--namespace", "") == "app/a\told\n"


def test_commands_with_fenced_writes_are_marked_as_writing():
    fenced = {
        path: command.writes
        for path, command in commands()
        if any(parameter.name == "holding" for parameter in command.params)
    }
    assert [path for path, writes in fenced.items() if not writes] == ["kvorum mirror"]


def test_no_namespace_overrides_the_variable_and_an_earlier_option(kvorum, monkeypatch):
    monkeypatch.setenv("KVORUM_NAMESPACE", "team")
    kvorum("put", "a", "", "--no-namespace")
    kvorum("--namespace", "", "put", "b", "", "--no-namespace")
    kvorum("--no-namespace", "put", "c", "", "--namespace", "other")
    kvorum("put", "d", "")
    monkeypatch.setenv("KVORUM_NAMESPACE", "")
    kvorum("put", "e", "")
    assert kvorum("scan", "--keys-only").split() == ["a", "b", "e", "other/c", "team/d"]


def test_undo_of_a_delete_with_no_namespace_ignores_the_variable(kvorum, monkeypatch):
    kvorum("put", "app/a", "old")
    monkeypatch.setenv("KVORUM_NAMESPACE", "team")
    assert (
        run(["--endpoints", kvorum.endpoints, "--no-namespace", "delete", "--prefix", "app/"]) == 0
    )
    undo = kvorum.capture.readouterr().err.decode().partition(": kvorum ")[2]
    kvorum(*shlex.split(undo), "--yes")
    assert kvorum("scan", "--no-namespace") == "app/a\told\n"


def test_import_rejects_an_empty_prefix_to_add(kvorum, tmp_path):
    file = tmp_path / "keys.jsonl"
    file.write_text('{"key": "staging/a", "value": "1"}')
    command = ("import", str(file), "--strip-prefix", "staging/")
    assert "--add-prefix is empty" in kvorum(*command, "--add-prefix", "", code=2)
    assert kvorum("scan") == ""
    kvorum(*command)
    assert kvorum("scan") == "a\t1\n"


@pytest.mark.parametrize(
    ("inherited", "options", "argument", "key"),
    [
        (None, [], "namespace=os.environ.get('KVORUM_NAMESPACE')", "a"),
        ("other", ["--namespace", "team"], "", "team/a"),
        ("other", ["--no-namespace"], "", "a"),
    ],
)
def test_program_under_lock_writes_in_the_namespace_of_the_lock(
    kvorum, monkeypatch, inherited, options, argument, key
):
    if inherited:
        monkeypatch.setenv("KVORUM_NAMESPACE", inherited)
    program = (
        f"import os, kvorum\nwith kvorum.Client({argument}) as kv: kv.put('a', '', timeout=30)"
    )
    kvorum("lock", "job", *options, "--", sys.executable, "-c", program)
    assert kvorum("scan", "--keys-only", "--no-namespace") == f"{key}\n"
