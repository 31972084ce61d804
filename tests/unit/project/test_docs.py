"""Tests that tables in the documentation match the code and that links resolve.

``UPDATE_GOLDEN=1`` (``make fix``) regenerates the option table in
``docs/operate/configuration.md``, and the SDK reference.
"""

import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

import kvorum
from kvorum_proto.text.amounts import amount_of
from kvorum_server.cluster_limits import CLUSTER_SETTINGS
from kvorum_server.config.loading import CLIENT_VARIABLES, default_of
from kvorum_server.config.options import OPTIONS, Group, Option
from kvorum_server.consensus.quorum import election_quorum, majority, write_quorum
from kvorum_server.transport.call_guard import REQUIREMENTS, NoLogin
from kvorum_server.types import Configuration
from tests.kit.docs import ROOT, anchors
from tools.docs import sdk_reference

DOCUMENTS = sorted(
    [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("tests/**/README.md")]
)

SOURCE_ROOTS = ("", "server/kvorum_server", "client/kvorum", "cli/kvorum_cli", "proto", "tests")

TABLE_START = "<!-- Generated from server/kvorum_server/config/options.py by `make fix`. -->\n"
TABLE_END = "<!-- End of generated text. -->\n"


def read(path: str | Path) -> str:
    return (ROOT / path).read_text(encoding="utf-8")


def option_row(name: str, option: Option) -> str:
    shown = f"`{default_of(name)}`" if default_of(name) else "none"
    description = option.help
    if option.minimum is not None and option.minimum > 1:
        description += f" At least {amount_of(name, option.minimum)}."
    if name in CLUSTER_SETTINGS:
        description += " [Cluster limit](#cluster-limits)."
    return f"| `{name}` | {shown} | {description} |\n"


def option_tables() -> Iterator[str]:
    for group in Group:
        yield f"\n### {group.value}\n\n"
        if group is Group.ADVANCED:
            yield "These internal limits rarely need a change, and `--help` omits them.\n\n"
        yield "| option | default | meaning |\n|---|---|---|\n"
        yield from (option_row(name, one) for name, one in OPTIONS.items() if one.group is group)


def test_option_table_matches_config() -> None:
    path = "docs/operate/configuration.md"
    before, start, rest = read(path).partition(TABLE_START)
    _, end, after = rest.partition(TABLE_END)
    assert start, "the start marker of the option table is missing"
    assert end, "the end marker of the option table is missing"
    expected = before + start + "".join(option_tables()) + "\n" + end + after
    if os.environ.get("UPDATE_GOLDEN") == "1":
        (ROOT / path).write_text(expected, encoding="utf-8")
    assert read(path) == expected, "run `make fix`"


def test_sdk_reference_matches_docstrings() -> None:
    for path, expected in sdk_reference.pages().items():
        if os.environ.get("UPDATE_GOLDEN") == "1":
            (ROOT / path).write_text(expected, encoding="utf-8")
        assert read(path) == expected, "run `make fix`"


def test_sdk_reference_has_every_export_and_client_method() -> None:
    text = "".join(sdk_reference.pages().values())
    methods = [f"kv.{name}" for name in dir(kvorum.Client) if not name.startswith("_")]
    listed = re.findall(r"^(?:## |The blocking version is )`(.+?)`", text, re.MULTILINE)
    assert sorted({*kvorum.__all__, *methods} - set(listed)) == []
    assert re.findall(r"^(?:Args|Attributes|Example|Raises|Returns):+$", text, re.M) == []


def test_arguments_that_the_sdk_pages_omit_are_described_once() -> None:
    section = read("docs/reference/sdk.md").partition("## Common arguments")[2]
    described = re.findall(r"`(\w+)`", " ".join(re.findall(r"^\| (.*?) \|", section, re.MULTILINE)))
    assert set(described) == {text.partition(":")[0] for text in sdk_reference.COMMON_ARGUMENTS}


def test_write_quorum_table_matches_code() -> None:
    _, marker, rest = read("docs/reference/consensus.md").partition("<!-- quorums:")
    assert marker
    rows = re.findall(r"^\| (\d) \| (\d)( \(majority\))? \| (.+) \|$", rest, re.MULTILINE)
    assert len(rows) == 7
    for nodes, chosen, is_majority, measurements in rows:
        group = Configuration.initial(tuple(range(1, int(nodes) + 1)), write_quorum=int(chosen))
        writers = write_quorum(group, int(nodes))
        electors = election_quorum(group, int(nodes))
        kept, writes, elections = writers - 1, int(nodes) - writers, int(nodes) - electors
        assert measurements == f"{electors} | {kept} | {writes} | {elections}"
        assert bool(is_majority) == (writers == majority(int(nodes)))


def test_permission_table_matches_code() -> None:
    section = read("docs/operate/security.md").partition("### Required permissions")[2]
    words = {
        "any user": None,
        "no login": NoLogin.PUBLIC,
        "the certificate of a node": NoLogin.NODE_CERTIFICATE,
    }
    documented: dict[str, object] = {}
    for calls, taken in re.findall(
        r"^\| (`.*?) \| (.*?) \|$", section.partition("\n### ")[0], re.M
    ):
        word = re.split("; ", taken)[0].strip("`")
        documented.update(dict.fromkeys(re.findall(r"`(.*?)`", calls), words.get(word, word)))
    # `tests/integration/cli/test_cli_permissions.py` runs the rows that name commands.
    assert {
        call: one for call, one in documented.items() if not call.startswith("kvorum ")
    } == REQUIREMENTS


def test_client_environment_variables_are_documented() -> None:
    text = read("docs/operate/configuration.md")
    assert all(f"`{variable}`" in text for variable in CLIENT_VARIABLES)


def test_every_client_error_is_documented() -> None:
    public = {name: getattr(kvorum, name) for name in kvorum.__all__}
    errors = {
        name
        for name, value in public.items()
        if isinstance(value, type) and issubclass(value, kvorum.KvorumError)
    }
    first_cells = re.findall(r"^\| (`.*?) \|", read("docs/reference/errors.md"), re.MULTILINE)
    assert sorted(re.findall(r"\w+", " ".join(first_cells))) == sorted(errors - {"KvorumError"})


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: str(path.relative_to(ROOT)))
def test_links_resolve(document: Path) -> None:
    text = re.sub(r"```.*?```", "", document.read_text(encoding="utf-8"), flags=re.DOTALL)
    for target in re.findall(r"\]\(([^)\s]+)\)", text):
        if re.match(r"https?:", target):
            continue
        name, _, anchor = target.partition("#")
        file = document.parent / name if name else document
        assert file.exists(), f"{document.name} links to {target}, which does not exist"
        if anchor and file.suffix == ".md":
            assert anchor in anchors(file), f"{document.name} links to {target}: no such heading"


def test_paths_in_documents_exist() -> None:
    named = re.compile(r"`((?:client|server|cli|deploy|proto|tests|docs|requirements)/[\w./-]+\w)`")
    for document in DOCUMENTS:
        for path in named.findall(document.read_text(encoding="utf-8")):
            assert (ROOT / path).exists(), f"{document.relative_to(ROOT)} names {path}"


def test_modules_in_developer_docs_exist() -> None:
    """Developer pages name a module by its path within its package."""
    pages = [*(ROOT / "docs/develop").glob("*.md"), *ROOT.glob("CONTRIBUTING.md")]
    for page in pages:
        for name in re.findall(r"`([\w./]+\.py)`", page.read_text(encoding="utf-8")):
            assert any((ROOT / top / name).exists() for top in SOURCE_ROOTS), (
                f"{page.name} names {name}"
            )


def test_changelog_has_valid_format() -> None:
    text = read("CHANGELOG.md")
    version = re.search(r'__version__ = "(.+)"', read("client/kvorum/_version.py"))
    assert version is not None
    releases = re.findall(r"^## \[(.+?)\]", text, re.MULTILINE)
    assert releases[0] == "Unreleased"
    numbers = [tuple(map(int, name.split("."))) for name in (version[1], *releases[1:])]
    assert numbers == sorted(numbers, reverse=True), "versions must be in descending order"
    assert re.findall(r"^## \[(.+?)\] - \d{4}-\d\d-\d\d$", text, re.MULTILINE) == releases[1:]
    kinds = set(re.findall(r"^### (.+)$", text, re.MULTILINE))
    assert kinds - {"Upgrade notes", "Data loss and wrong results"} <= {
        "Added",
        "Changed",
        "Deprecated",
        "Removed",
        "Fixed",
        "Security",
    }


def test_every_make_target_is_listed_by_help() -> None:
    text = read("Makefile")
    targets = set(re.findall(r"^\.PHONY: (\S+)$", text, re.MULTILINE))
    explained = set(re.findall(r"^([a-z-]+):.*## \S", text, re.MULTILINE))
    assert targets == explained
    assert {"up", "test", "check", "fix"} <= targets


@pytest.mark.parametrize(
    ("given", "expected"), [("CONSENSUS=paxos", " --consensus paxos"), ("", "")]
)
def test_make_up_forwards_consensus_option(given: str, expected: str) -> None:
    command = ["make", "--no-print-directory", "--dry-run", "up", *filter(None, [given])]
    # An enclosing `make test ARGS=...` exports its variables, which `make up` would use too.
    inherited = ("ARGS", "CONSENSUS", "MAKEFLAGS")
    env = {name: value for name, value in os.environ.items() if name not in inherited}
    shown = subprocess.check_output(command, cwd=ROOT, env=env, text=True)
    assert shown.splitlines()[-1].strip().endswith(f".venv/bin/kvorum up{expected}")
