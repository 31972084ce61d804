"""CLI counters, leases, locks, elections and queues, on healthy and failing clusters."""

import asyncio
import re
import signal
from pathlib import Path

import pytest

from kvorum_cli.commands.lock import whoami
from kvorum_cli.exits import Exit
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, Cluster, free_ports, running_cluster
from tests.kit.shell import Shell, children_of, line_of, started

SLEEPER = ("sh", "-c", "echo $KVORUM_FENCING_TOKEN; exec sleep 1000")


# --- Counters and leases ---


def test_counters(kvorum: Shell) -> None:
    assert kvorum("counter", "get", "orders") == "0\n"
    assert kvorum("counter", "add", "orders") == "1\n"
    assert kvorum("counter", "add", "orders", "--", "-3") == "-2\n"
    assert kvorum("incr", "orders") == "-1\n"
    assert kvorum.json("counter", "set", "orders", "7") == {"value": 7}
    assert kvorum("counter", "add", "wide", "5", "--striped") == "5\n"
    assert kvorum("counter", "get", "wide", "--striped") == "5\n"
    kvorum("put", "text", "hello")
    assert kvorum("counter", "add", "text", code=5).startswith("kvorum: counter add text: ")


def test_leases(kvorum: Shell) -> None:
    lease = kvorum("lease", "grant", "600").strip()
    assert int(lease) < 2**53, "JavaScript and jq would round the ID"
    kvorum("put", "service/1", "here", "--lease", lease)
    kvorum("put", "cached", "1", "--ttl", "600")
    assert kvorum("lease", "keep-alive", lease, "--once") == f"lease {lease} lives for 600 s\n"
    assert re.fullmatch(
        rf"lease {lease} of 600 s, \d+ s are left; 1 key\n  service/1\n",
        kvorum("lease", "info", lease),
    )
    assert kvorum.json("lease", "info", lease)["keys"] == [{"key": "service/1"}]
    rows = [line.split() for line in kvorum("lease", "list").splitlines()]
    assert [lease, "600", "s", "1", "alive"] in [[*row[:3], *row[5:]] for row in rows]
    assert any(row[-3:] == ["of", "one", "key"] for row in rows)
    listed = kvorum.json("lease", "list")["leases"]
    assert isinstance(listed, list)
    assert {one["private"] for one in listed} == {True, False}
    assert kvorum("lease", "revoke", lease) == f"lease {lease} has ended; deleted 1 key\n"
    assert kvorum("get", "service/1", code=1) == "kvorum: key 'service/1' not found\n"
    for subcommand in ("revoke", "info", "keep-alive"):
        assert lease in kvorum("lease", subcommand, lease, code=1)
    assert f"lease {lease}" in kvorum("put", "a", "1", "--lease", lease, code=1)


@pytest.mark.slow
def test_a_lease_is_kept_alive_until_it_is_revoked(kvorum: Shell, cluster: Cluster) -> None:
    lease = kvorum("lease", "grant", "6").strip()
    with started(cluster.endpoints, "lease", "keep-alive", lease) as keeper:
        for _ in range(2):
            assert line_of(keeper) == f"lease {lease} lives for 6 s"
        kvorum("lease", "revoke", lease)
        assert keeper.wait(WAIT_TIMEOUT_SECONDS) == Exit.LOST
        assert keeper.stderr is not None
        assert (
            keeper.stderr.read() == f"kvorum: lease {lease} has ended and its keys were deleted\n"
        )


# --- Locks ---


def test_lock_holders_run_in_turn_with_increasing_tokens(kvorum: Shell, cluster: Cluster) -> None:
    with started(cluster.endpoints, "lock", "nightly", "--", *SLEEPER) as first:
        token = int(line_of(first))
        held = f"kvorum: cannot acquire the lock 'nightly': it is held by {whoami(first.pid)}\n"
        assert kvorum("lock", "nightly", "--no-wait", "--", "true", code=3) == held
        assert kvorum("lock", "nightly", "--timeout", "2", "--", "true", code=3) == held
        with started(cluster.endpoints, "lock", "nightly", "--", *SLEEPER) as second:
            first.send_signal(signal.SIGTERM)
            assert first.wait(WAIT_TIMEOUT_SECONDS) == 128 + signal.SIGTERM
            assert int(line_of(second)) > token
    assert kvorum("lock", "nightly", "--no-wait", "--", "sh", "-c", "exit 9", code=9) == ""


@pytest.mark.slow
def test_lock_of_a_killed_holder_is_released_after_its_ttl(cluster: Cluster) -> None:
    with started(cluster.endpoints, "lock", "killed", "--ttl", "1", "--", *SLEEPER) as first:
        line_of(first)
        with started(cluster.endpoints, "lock", "killed", "--", "echo", "my turn") as second:
            first.kill()
            assert line_of(second) == "my turn"


@pytest.mark.slow
def test_revoking_the_lease_stops_the_lock_holder(kvorum: Shell, cluster: Cluster) -> None:
    with started(cluster.endpoints, "lock", "taken", "--ttl", "9", "--", *SLEEPER) as holder:
        line_of(holder)
        leases = kvorum.json("lease", "list")["leases"]
        assert isinstance(leases, list)
        (lease,) = [one["lease"] for one in leases if one["ttl"] == 9.0]
        kvorum("lease", "revoke", str(lease))
        assert holder.wait(WAIT_TIMEOUT_SECONDS) == Exit.LOST
        assert holder.stderr is not None
        assert holder.stderr.read() == "kvorum: the lock 'taken' was lost: the command is stopped\n"


@pytest.mark.slow
def test_holder_paused_beyond_its_ttl_loses_the_lock(cluster: Cluster) -> None:
    """A watchdog process kills the child command while ``kvorum lock`` is paused.

    After resuming, ``kvorum lock`` must report the lost lock instead of the child's exit code.
    """
    with started(cluster.endpoints, "lock", "asleep", "--ttl", "1", "--", *SLEEPER) as holder:
        line_of(holder)
        holder.send_signal(signal.SIGSTOP)
        with started(cluster.endpoints, "lock", "asleep", "--", "echo", "my turn") as other:
            assert line_of(other) == "my turn"
        holder.send_signal(signal.SIGCONT)
        assert holder.wait(WAIT_TIMEOUT_SECONDS) == Exit.LOST
        assert holder.stderr is not None
        assert holder.stderr.read() == (
            "kvorum: the lock 'asleep' was lost while this process was paused\n"
        )


@pytest.mark.slow
def test_elect_again_campaigns_after_a_pause(cluster: Cluster) -> None:
    arguments = ("elect", "sleepy", "--again", "--ttl", "1", "--", *SLEEPER)
    with started(cluster.endpoints, *arguments) as leader:
        first = int(line_of(leader))
        leader.send_signal(signal.SIGSTOP)
        with started(cluster.endpoints, "elect", "sleepy", "--", "echo", "my turn") as other:
            assert line_of(other) == "my turn"
        leader.send_signal(signal.SIGCONT)
        assert int(line_of(leader)) > first


@pytest.mark.parametrize(
    "ending",
    [
        pytest.param("exit", id="found by the release"),
        pytest.param("sleep 1000", id="found by a renewal", marks=pytest.mark.slow),
    ],
)
def test_elect_again_exits_after_sigterm_and_a_loss(
    kvorum: Shell, cluster: Cluster, tmp_path: Path, ending: str
) -> None:
    broken = tmp_path / "broken"
    script = (
        "trap 'echo stopping' TERM; echo $KVORUM_FENCING_TOKEN; "
        f"until [ -e {broken} ]; do sleep 0.01; done; {ending}"
    )
    arguments = ("elect", "stopped", "--again", "--", "sh", "-c", script)
    with started(cluster.endpoints, *arguments) as leader:
        token = line_of(leader)
        leader.terminate()
        assert line_of(leader) == "stopping"
        kvorum("locks", "break", "stopped", token)
        broken.touch()
        assert leader.wait(WAIT_TIMEOUT_SECONDS) == Exit.LOST


# --- Elections and queues ---


@pytest.mark.slow
def test_elect_observe_prints_each_leader(cluster: Cluster) -> None:
    with started(cluster.endpoints, "elect", "scheduler", "--observe") as observer:
        assert line_of(observer) == "nobody"
        arguments = ("elect", "scheduler", "--value", "me", "--", *SLEEPER)
        with started(cluster.endpoints, *arguments) as leader:
            token = line_of(leader)
            assert line_of(observer) == f"{token}\tme"
        assert line_of(observer) == "nobody"


def test_queue_job_is_removed_only_when_its_command_succeeds(kvorum: Shell, tmp_path: Path) -> None:
    picture = tmp_path / "picture"
    picture.write_bytes(bytes(range(256)) * 400)
    job = kvorum.json("queue", "push", "mail", "--file", str(picture))["job"]
    kvorum("queue", "push", "mail", "to: grace")
    work = f"cat > {tmp_path}/copy; echo $KVORUM_JOB $KVORUM_DELIVERIES > {tmp_path}/env"
    failed = kvorum(
        "queue", "pop", "mail", "--retry-delay", "0", "--", "sh", "-c", f"{work}; exit 4", code=4
    )
    assert (
        failed == "kvorum: the command failed with exit code 4, so the job of 'mail' was released "
        "back to the queue\n"
    )
    assert (tmp_path / "env").read_text() == f"{job} 1\n"
    assert kvorum("queue", "size", "mail") == "2\n"
    kvorum("queue", "pop", "mail", "--", "sh", "-c", work)
    assert (tmp_path / "env").read_text() == f"{job} 2\n"
    assert (tmp_path / "copy").read_bytes() == picture.read_bytes()
    assert kvorum("queue", "pop", "mail") == "to: grace\n"
    assert kvorum("queue", "size", "mail") == "0\n"
    assert kvorum("queue", "pop", "mail", "--timeout", "1", code=1) == (
        "kvorum: the wait timed out: no job arrived in 'mail' for 1 s; try again, or use a "
        "longer timeout\n"
    )


def test_job_returns_if_sigterm_ends_the_wait_for_children(kvorum: Shell, cluster: Cluster) -> None:
    kvorum("queue", "push", "background", "work")
    script = "(while kill -0 $$; do sleep 0.01; done; echo orphan; exec sleep 1000) &"
    arguments = ("queue", "pop", "background", "--wait-children", "--", "sh", "-c", script)
    with started(cluster.endpoints, *arguments) as worker:
        assert line_of(worker) == "orphan"
        worker.terminate()
        assert worker.wait(WAIT_TIMEOUT_SECONDS) == 0
    assert kvorum("queue", "size", "background") == "1\n"


def test_job_returns_if_sigterm_is_handled_before_the_commands_exit(
    kvorum: Shell, cluster: Cluster
) -> None:
    kvorum("queue", "push", "simultaneous", "work")
    child = "until ps -o stat= -p $$ | grep -q Z; do sleep 0.01; done; echo orphan; exec sleep 1000"
    script = f"kill -STOP $PPID; ({child}) &"
    arguments = ("queue", "pop", "simultaneous", "--wait-children", "--", "sh", "-c", script)
    with started(cluster.endpoints, *arguments) as worker:
        assert line_of(worker) == "orphan"
        worker.terminate()
        worker.send_signal(signal.SIGCONT)
        assert worker.wait(WAIT_TIMEOUT_SECONDS) == 0
    assert kvorum("queue", "size", "simultaneous") == "1\n"


# --- Cluster failures ---


async def test_elect_again_campaigns_after_an_outage(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, count=1) as cluster:
        (node,) = cluster.nodes
        arguments = ("elect", "scheduler", "--again", "--ttl", "2", "--timeout", "30")
        with started(cluster.endpoints, *arguments, "--", *SLEEPER) as candidate:
            first = int(await asyncio.to_thread(line_of, candidate))
            node.signal(signal.SIGSTOP)
            assert candidate.stderr is not None
            notice = await asyncio.to_thread(candidate.stderr.readline)
            assert notice.startswith("kvorum: the leadership of 'scheduler' could not be renewed")
            node.signal(signal.SIGCONT)
            assert int(await asyncio.to_thread(line_of, candidate)) > first


@pytest.mark.rotated
async def test_waiting_candidate_survives_an_outage(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, count=1) as cluster:
        (node,) = cluster.nodes
        arguments = ("elect", "scheduler", "--again", "--ttl", "2")
        with started(cluster.endpoints, *arguments, "--", *SLEEPER) as leader:
            first = int(await asyncio.to_thread(line_of, leader))
            with started(cluster.endpoints, *arguments, "--", *SLEEPER) as second:
                async with cluster.client() as kv:
                    while len(await kv.leases()) < 2:  # one lease per candidate
                        assert second.poll() is None
                before = children_of(second)
                node.signal(signal.SIGSTOP)
                while second.poll() is None and children_of(second) & before:
                    pass
                node.signal(signal.SIGCONT)
                leader.terminate()
                assert int(await asyncio.to_thread(line_of, second)) > first


def test_elect_again_fails_if_the_cluster_was_never_reachable(
    capsysbinary: pytest.CaptureFixture[bytes],
) -> None:
    unreachable = Shell(f"127.0.0.1:{free_ports(1)[0]}", capsysbinary)
    arguments = ("elect", "scheduler", "--again", "--timeout", "0.5", "--", "true")
    assert "connection refused" in unreachable(*arguments, code=Exit.UNAVAILABLE)


async def test_locked_command_survives_failover(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as cluster:
        done = tmp_path / "done"
        script = f"echo begun; until [ -e '{done}' ]; do sleep 0.01; done"
        arguments = ("lock", "nightly", "--ttl", "120", "--timeout", "30", "--", "sh", "-c", script)
        with started(cluster.endpoints, *arguments) as holder:
            assert await asyncio.to_thread(line_of, holder) == "begun"
            (await cluster.leader()).kill()
            await cluster.ready()
            assert holder.poll() is None
            done.touch()
            assert await asyncio.to_thread(holder.wait, WAIT_TIMEOUT_SECONDS) == 0


async def test_locked_command_stops_on_an_outage_without_waiting_for_the_timeout(
    tmp_path: Path,
) -> None:
    async with running_cluster(tmp_path) as cluster:
        script = "trap 'echo term' TERM; echo begun; while :; do sleep 0.01; done"
        arguments = ("lock", "nightly", "--ttl", "4", "--timeout", "600", "--", "sh", "-c", script)
        with started(cluster.endpoints, *arguments) as holder:
            assert await asyncio.to_thread(line_of, holder) == "begun"
            for node in cluster.nodes:
                node.signal(signal.SIGSTOP)
            assert await asyncio.to_thread(holder.wait, WAIT_TIMEOUT_SECONDS) == Exit.LOST
            assert line_of(holder) == "term"
            assert holder.stderr is not None
            assert holder.stderr.readline() == (
                "kvorum: the lock 'nightly' could not be renewed: the command is stopped\n"
            )
