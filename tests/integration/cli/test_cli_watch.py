"""``kvorum watch``: output formats, ``--exec``, signals and node failures."""

import asyncio
import json
import re
import signal
import sys
from pathlib import Path

import pytest

from kvorum_cli.exits import Exit
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, Cluster, reusable_cluster, running_cluster
from tests.kit.shell import Shell, line_of, started


def lines(text: str) -> list[list[str]]:
    """Split each line into fields, without the revision."""
    return [line.split("\t")[1:] for line in text.splitlines()]


KEY = "house/color"


@pytest.fixture
def begin(kvorum: Shell) -> str:
    """Change KEY three times and return the revision of the first change."""
    revision = kvorum.json("put", KEY, "blue")["revision"]
    kvorum("put", KEY, "gr\ten")
    kvorum("delete", KEY)
    return str(revision)


def test_watch_prints_one_line_per_change(kvorum: Shell, begin: str) -> None:
    output = kvorum("watch", "--prefix", "house/", "--from", begin, "--limit", "3")
    assert lines(output) == [["put", KEY, "blue"], ["put", KEY, "gr\\ten"], ["delete", KEY]]
    output = kvorum("watch", KEY, "--from", begin, "--limit", "3", "--previous")
    assert [line[3:] for line in lines(output)] == [[], ["blue"], ["gr\\ten"]]
    revisions = [int(line.split("\t")[0]) for line in output.splitlines()]
    assert kvorum("watch", "--from", str(revisions[1]), "--limit", "1").startswith(
        f"{revisions[1]}\tput\t{KEY}\t"
    )


def test_watch_json_prints_one_object_per_change(kvorum: Shell, begin: str) -> None:
    output = kvorum("watch", "--prefix", "house/", "--from", begin, "--limit", "3", "-o", "json")
    first, second, third = map(json.loads, output.splitlines())
    assert (first["kind"], first["value"], first["version"]) == ("put", "blue", 1)
    assert second["create_revision"] == first["revision"] == first["mod_revision"]
    assert third == {"kind": "delete", "revision": third["revision"], "key": KEY}


def test_exec_runs_for_each_change(kvorum: Shell, begin: str, tmp_path: Path) -> None:
    log = tmp_path / "log"
    command = f'echo "$KVORUM_EVENT_KIND $KVORUM_EVENT_KEY=$(cat)" >> {log}'
    kvorum("watch", "--prefix", "house/", "--from", begin, "--limit", "3", "--exec", command)
    assert log.read_text() == f"put {KEY}=blue\nput {KEY}=gr\ten\ndelete {KEY}=\n"
    kvorum("watch", KEY, "--from", begin, "--limit", "1", "-o", "json", "--exec", f"cat > {log}")
    assert json.loads(log.read_text())["value"] == "blue"
    failed = kvorum("watch", KEY, "--from", begin, "--exec", "exit 9", code=9)
    assert "the --exec command failed with exit code 9 at revision " in failed
    assert "exit code 137" in kvorum(
        "watch", KEY, "--from", begin, "--exec", "kill -9 $$", code=137
    )


def test_only_delete_omits_puts(kvorum: Shell, begin: str) -> None:
    output = kvorum("watch", KEY, "--from", begin, "--only", "delete", "--limit", "1")
    assert lines(output) == [["delete", KEY]]


def test_resuming_after_a_failed_initial_event_misses_no_key(kvorum: Shell) -> None:
    kvorum("put", "b", "older")
    kvorum("put", "a", "newer")
    retry = kvorum("watch", "--present", "--exec", "exit 9", code=9).split("resume with")[1]
    kvorum("delete", "a")
    output = kvorum("watch", *retry.split(), "--limit", "3")
    assert lines(output) == [["put", "a", "newer"], ["put", "b", "older"], ["delete", "a"]]


def test_exec_command_receives_the_endpoints(kvorum: Shell, begin: str, tmp_path: Path) -> None:
    command = f"printf %s $KVORUM_ENDPOINTS > {tmp_path}/env"
    kvorum("watch", "--prefix", "house/", "--from", begin, "--limit", "1", "--exec", command)
    assert (tmp_path / "env").read_text() == kvorum.endpoints


def test_resuming_after_a_failed_exec_misses_no_change(
    tmp_path: Path, capsysbinary: pytest.CaptureFixture[bytes]
) -> None:
    """Each partition has its own revisions, so the resume position needs more than one number."""
    log, arguments = tmp_path / "log", ("watch", "--prefix", "k/")
    command = f"grep -qx $KVORUM_EVENT_KEY {tmp_path}/bad || echo $KVORUM_EVENT_KEY >> {log}"
    options = ["--partitions", "4"]
    with reusable_cluster(tmp_path, count=1, options=options) as cluster:
        kvorum = Shell(cluster.endpoints, capsysbinary)
        keys = [f"k/{number:02}" for number in range(24)]
        for key in keys:
            kvorum("put", key, "here")
        begin = "1"
        for bad in ("k/05", "k/13", "k/20"):
            (tmp_path / "bad").write_text(f"{bad}\n")
            run = f"{command}; ! grep -qx $KVORUM_EVENT_KEY {tmp_path}/bad"
            failed = kvorum(*arguments, "--from", begin, "--exec", run, code=1)
            found = re.search("resume with --from '(.*)'", failed)
            assert found is not None
            begin = found[1]
        (tmp_path / "bad").write_text("")
        kvorum("put", "k/last", "here")
        rest = f"{command}; test $KVORUM_EVENT_KEY != k/last || exit 9"
        kvorum(*arguments, "--from", begin, "--exec", rest, code=9)
    assert set(log.read_text().split()) >= {*keys, "k/last"}


def test_watch_exits_when_its_output_is_closed(kvorum: Shell) -> None:
    with started(kvorum.endpoints, "watch", "never/written") as watch:
        assert watch.stdout is not None
        watch.stdout.close()
        assert watch.wait(WAIT_TIMEOUT_SECONDS) == Exit.OUTPUT_CLOSED
        assert watch.stderr is not None
        assert watch.stderr.read() == ""


def test_interrupted_watch_terminates_by_sigint(kvorum: Shell, begin: str) -> None:
    """Ctrl-C ends a shell loop only if the command was terminated by the signal."""
    with started(kvorum.endpoints, "watch", "--prefix", "house/", "--from", begin) as watch:
        line_of(watch)
        watch.send_signal(signal.SIGINT)
        assert watch.wait(WAIT_TIMEOUT_SECONDS) == -signal.SIGINT
        assert watch.stderr is not None
        assert watch.stderr.read().strip() == "kvorum: interrupted"


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP, signal.SIGINT])
@pytest.mark.slow
def test_signal_also_terminates_the_exec_command(
    kvorum: Shell, begin: str, number: signal.Signals
) -> None:
    command = "echo begun; sh -c 'exec sleep 1000'; true"
    arguments = ("watch", "--prefix", "house/", "--from", begin, "--exec", command)
    with started(kvorum.endpoints, *arguments) as watch:
        assert line_of(watch) == "begun"
        watch.send_signal(number)
        assert watch.stdout is not None
        assert watch.stdout.read() == "", "the pipe closes when all child processes have exited"
        assert watch.wait(WAIT_TIMEOUT_SECONDS) == -number


@pytest.mark.slow
def test_exec_command_that_ignores_sigterm_is_killed(kvorum: Shell, begin: str) -> None:
    command = "trap '' TERM; echo begun; sleep 1000"
    arguments = ("watch", "--prefix", "house/", "--from", begin, "--exec", command)
    with started(kvorum.endpoints, *arguments) as watch:
        assert line_of(watch) == "begun"
        watch.send_signal(signal.SIGTERM)
        assert watch.stdout is not None
        assert watch.stdout.read() == "", "the pipe closes when all child processes have exited"
        assert watch.wait(WAIT_TIMEOUT_SECONDS) == -signal.SIGTERM


def test_exec_command_receives_signals_after_output_is_closed(
    kvorum: Shell, begin: str, tmp_path: Path
) -> None:
    (tmp_path / "end").touch()
    command = (
        f"trap 'rm {tmp_path}/end; exit' TERM; echo begun; while :; do sleep 0.01; done 2>/dev/null"
    )
    arguments = ("watch", "--prefix", "house/", "--from", begin, "--exec", command)
    with started(kvorum.endpoints, *arguments) as watch:
        assert line_of(watch) == "begun"
        assert watch.stdout is not None
        watch.stdout.close()
        assert kvorum("watch", "--prefix", "house/", "--from", begin, "--limit", "1")
        watch.send_signal(signal.SIGTERM)
        assert watch.wait(WAIT_TIMEOUT_SECONDS) == -signal.SIGTERM
        assert not (tmp_path / "end").exists()


def test_watch_from_a_compacted_revision_fails(kvorum: Shell, cluster: Cluster) -> None:
    revision = kvorum.json("put", "compacted", "1")["revision"]
    kvorum("compact", str(revision))
    # A follower that has not applied the compaction yet can still serve the watch.
    asyncio.run(cluster.caught_up())
    assert "was compacted" in kvorum("watch", "compacted", "--from", "1", code=5)


async def test_a_watch_survives_the_node_that_served_it(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as cluster, cluster.client() as kv:
        with started(cluster.endpoints, "watch", "--prefix", "k/", "--from", "1") as watch:
            for number, node in enumerate((*cluster.nodes, cluster.nodes[0])):
                await kv.put(f"k/{number}", "here")
                output = await asyncio.to_thread(line_of, watch)
                assert output.split("\t")[1:] == ["put", f"k/{number}", "here"]
                node.kill()
                node.start()


def test_batch_runs_at_the_start_and_after_changes_during_a_run(
    kvorum: Shell, tmp_path: Path
) -> None:
    txn = tmp_path / "txn"
    txn.write_text("then\n" + "".join(f"put burst/{number} new\n" for number in range(40)))
    cli = f"{sys.executable} -m kvorum"
    script = f"""
        cd {tmp_path}
        {cli} scan --prefix burst/ --count >> counts
        case $(wc -l < counts) in
            *1) {cli} txn --file txn;;
            *2) {cli} delete burst/0;;
            *) exit 9;;
        esac > /dev/null
    """
    failed = kvorum("watch", "--prefix", "burst/", "--batch", "--exec", script, code=9)
    assert "start it again" in failed
    assert (tmp_path / "counts").read_text().split() == ["0", "40", "39"]
    assert "requires --exec" in kvorum("watch", "--batch", code=2)
