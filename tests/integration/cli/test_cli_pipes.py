"""The file argument ``-``, and the shell recipes in the manual and in ``--help``."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from kvorum_cli.commands.watch import watch
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.input_files import open_input
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS
from tests.kit.shell import KVORUM, Shell

DOCS = Path(__file__).resolve().parents[3] / "docs"


@pytest.fixture(autouse=True)
def in_temporary_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def recipe(page: str, word: str) -> str:
    blocks = re.findall(r"```bash\n(.*?)```", (DOCS / page).read_text("utf-8"), re.DOTALL)
    return next(block for block in blocks if word in block)


def bash(kvorum: Shell, script: str, code: int = 0) -> str:
    options = f"--endpoints {kvorum.endpoints} --timeout {WAIT_TIMEOUT_SECONDS}"
    function = f'kvorum() {{ "{sys.executable}" -m kvorum {options} "$@"; }}\n'
    done = subprocess.run(["bash", "-ec", function + script], capture_output=True, check=False)
    assert done.returncode == code, done.stderr
    return (done.stdout + done.stderr).decode()


@pytest.mark.slow
def test_backup_through_pipes_is_restored_unless_truncated(kvorum: Shell) -> None:
    kvorum("put", "large", "x" * 300_000)
    script = recipe("operate/backup.md", "gzip")
    output = bash(kvorum, script)
    assert "standard input: whole and undamaged" in output
    assert "restored 1 item" in output
    for command in ("inspect -", "restore - --data cut"):
        cut = f"gunzip -c nightly.kvb.gz | head -c 100000 | kvorum backup {command}"
        assert "truncated" in bash(kvorum, cut, code=5)
    assert sorted(os.listdir()) == ["new", "nightly.kvb.gz"]
    saved = Path("nightly.kvb.gz").read_bytes()
    bash(kvorum, script.partition("gunzip")[0].replace("save -", "save - --from typo"), code=5)
    assert Path("nightly.kvb.gz").read_bytes() == saved


def test_dash_is_never_a_file_name(kvorum: Shell) -> None:
    assert "</svg>" in kvorum("ring", "--svg", "-")
    assert "not supported here" in kvorum("cert", "ca", "--directory", "-", code=2)
    assert not os.listdir()
    kvorum("put", "a", "1")
    kvorum("export", "./-")
    assert Path("-").read_text() == kvorum("export", "-")
    assert kvorum("import", "./-") == "imported 1 key\n"


@pytest.mark.slow
def test_cert_show_reads_standard_input(kvorum: Shell) -> None:
    kvorum.json("cert", "ca", "--directory", ".")
    assert bash(kvorum, "kvorum cert show - < ca.pem") == kvorum("cert", "show", "ca.pem")


@pytest.mark.slow
def test_rollback_with_a_failed_read_keeps_the_value(kvorum: Shell) -> None:
    revision = kvorum.json("put", "app/name", "old")["revision"]
    kvorum("put", "app/name", "new")
    script = recipe("guide/undo.md", "--at 5")
    for at, code, value in ((revision + 1000, 5, "new\n"), (revision, 0, "old\n")):
        bash(kvorum, script.replace("--at 5", f"--at {at}"), code)
        assert kvorum("get", "app/name") == value


@pytest.mark.parametrize(
    "command",
    [
        "put key -",
        "put key --file /dev/stdin",
        "cas key --expect old --set -",
        "cas key --expect-file - --set new",
        "queue push mail -",
        "txn",
        "import -",
    ],
)
def test_empty_standard_input_is_rejected(kvorum: Shell, command: str) -> None:
    kvorum("put", "key", "old")
    assert "is empty; check the preceding" in bash(kvorum, f"false | kvorum {command}", code=2)
    assert (kvorum("get", "key"), kvorum("queue", "size", "mail")) == ("old\n", "0\n")


def test_export_of_no_keys_is_imported_from_a_pipe(kvorum: Shell) -> None:
    script = "kvorum export --prefix none/ | tee copy | kvorum import -; wc -l < copy"
    assert bash(kvorum, script).split() == ["imported", "0", "keys", "0"]


def test_put_accepts_empty_standard_input_with_the_named_option(kvorum: Shell) -> None:
    assert "use --allow-empty" in bash(kvorum, "kvorum put key - < /dev/null", code=2)
    bash(kvorum, "kvorum put key - --allow-empty < /dev/null")
    assert kvorum("scan") == "key\t\n"


def test_empty_argument_or_file_is_an_empty_value(kvorum: Shell) -> None:
    Path("empty").touch()
    kvorum("put", "a", "")
    kvorum("put", "b", "--file", "empty")
    assert kvorum("scan") == "a\t\nb\t\n"


def test_nginx_script_keeps_the_file_if_the_prefix_is_empty(kvorum: Shell) -> None:
    page = (DOCS / "guide/watches.md").read_text("utf-8")
    script = page.partition("#!/bin/sh -eu")[2].partition("nginx -s")[0].replace("/etc/nginx/", "")
    kvorum("put", "upstream/a", "10.0.0.1:80")
    bash(kvorum, script)
    kvorum("delete", "upstream/a")
    bash(kvorum, script, code=4)
    assert Path("upstreams.conf").read_text() == "server 10.0.0.1:80;\n"


def test_watch_example_loads_the_initial_value_and_skips_deletes(kvorum: Shell) -> None:
    start = kvorum.json("put", "app.conf", "first,")["revision"] + 1
    kvorum("delete", "app.conf")
    kvorum("put", "app.conf", "second")
    example = watch.examples[watch.examples.index("kvorum watch app.conf") :].strip()
    example = example.replace("/etc/", "").replace("systemctl reload app", "cat app.conf")
    assert bash(kvorum, f"{example} --from {start} --limit 2") == "first,second"


def test_watch_command_reads_the_whole_value_after_the_watch_is_killed(kvorum: Shell) -> None:
    kvorum("put", "app.conf", "x" * 500_000)
    bash(kvorum, "kvorum watch app.conf --present --exec 'kill -9 $PPID; cat > app.conf'", code=137)
    assert Path("app.conf").stat().st_size == 500_000


def test_closed_standard_input_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    with open(os.devnull, "w") as closed:
        monkeypatch.setattr(sys, "stdin", closed)
        with pytest.raises(Stop, match="standard input is closed"), open_input("-"):
            pass


def test_filtered_export_in_a_pipe_needs_allow_partial(kvorum: Shell) -> None:
    for key in ("app/1", "app/2", "other"):
        kvorum("put", key, "1")
    script = "kvorum export | grep app/ | kvorum import -"
    assert "truncated" in bash(kvorum, script, code=2)
    assert "imported 2 keys" in bash(kvorum, f"{script} --allow-partial")


@pytest.mark.parametrize("command", ["backup save -", "export"])
def test_closed_standard_output_is_an_error(kvorum: Shell, command: str) -> None:
    output = bash(kvorum, f"kvorum {command} >&-", code=Exit.INPUT_OUTPUT)
    assert "standard output is closed" in output


def test_queue_pop_with_closed_standard_output_keeps_the_job(kvorum: Shell) -> None:
    kvorum("queue", "push", "mail", "hello")
    output = bash(kvorum, "kvorum queue pop mail >&-", code=Exit.INPUT_OUTPUT)
    assert "standard output is closed" in output
    assert bash(kvorum, "kvorum queue pop mail") == "hello\n"


def test_output_in_a_code_page_escapes_missing_characters(kvorum: Shell) -> None:
    kvorum("put", "Łódź", "Größe ✓")
    kvorum("queue", "push", "cities", "Łódź")

    def output(*arguments: str) -> bytes:
        command = [*KVORUM, "--endpoints", kvorum.endpoints, "--timeout", "30", *arguments]
        return subprocess.check_output(command, env=os.environ | {"PYTHONIOENCODING": "cp1252"})

    city = r"\xc5\x81ód\xc5\xba"
    assert output("scan").decode("cp1252") == f"{city}\tGröße \\xe2\\x9c\\x93\n"
    assert city in output("history", "Łódź", "--long").decode("cp1252")
    assert city in output("queue", "list", "cities").decode("cp1252")
    Path("keys.json").write_bytes(output("scan", "--output", "json"))
    kvorum("delete", "Łódź")
    kvorum("import", "keys.json")
    assert kvorum("get", "Łódź") == "Größe ✓\n"


def test_cron_recipe_runs_the_job_once_per_local_day_and_reports_errors(kvorum: Shell) -> None:
    script = recipe("guide/coordination.md", "cron/").replace("./report", "echo ran")

    def run_at(moment: str) -> str:
        berlin = "export TZ=CET-1CEST,M3.5.0,M10.5.0/3"
        return bash(kvorum, f'{berlin}; date() {{ command date -d {moment} "$@"; }}\n{script}')

    assert run_at("2027-03-28T01:30+01:00") == "ran\n"
    assert run_at("2027-03-28T01:31+01:00") == ""
    # Daylight saving time has started, so it is still March 28 in UTC.
    assert run_at("2027-03-29T01:30+02:00") == "ran\n"
    (error,) = bash(kvorum, script.replace("2d", "never"), code=2).splitlines()
    assert "'never' is not a duration" in error
