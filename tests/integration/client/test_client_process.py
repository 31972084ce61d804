"""The client in a forked child, during interpreter shutdown, and with a frozen clock."""

import subprocess
import sys
import textwrap

import pytest

from tests.kit.cluster import UNREACHABLE, WAIT_TIMEOUT_SECONDS, Cluster

PRELUDE = """
import asyncio, atexit, os, sys, threading, warnings, kvorum
warnings.filterwarnings("ignore", ".*fork", DeprecationWarning)

def is_rejected(call):
    try:
        call()
    except kvorum.ClientClosed as error:
        return "fork" in str(error)

def in_child(check):
    import multiprocessing
    child = multiprocessing.get_context("fork").Process(target=check, daemon=True)
    child.start()
    child.join(20)
    assert child.exitcode == 0
"""


def output_of(code: str, *arguments: str) -> str:
    """Run a program, and return its standard output and standard error."""
    command = [sys.executable, "-c", PRELUDE + textwrap.dedent(code), *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_TIMEOUT_SECONDS)
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


def test_blocking_holds_and_watches_after_fork_work_only_in_parent(cluster: Cluster) -> None:
    code = """
    def check():
        for one in (view, typed):
            assert list(one) == [b"k"]
        assert is_rejected(watch.next)
        assert not lock.held and not leader.held
        assert lock.remaining == leader.remaining == job.remaining == 0
        assert all(one.lost.is_set() and one.lost.wait() for one in (lock, leader, lease, job))
        assert is_rejected(lock.release)
        assert lock.token and closed["k"].text == "1"
        kv.close()

    with kvorum.Client(sys.argv[1], timeout=30) as kv:
        first = kv.txn(then=[kvorum.Put("k", "1"), kvorum.Put("k2", "1")]).revision
        kv.queue("forked").put("job")
        with kv.view(key="k") as closed:
            pass
        with (
            kv.view(key="k") as view,
            kv.typed(kvorum.JSON).view(key="k") as typed,
            kv.watch(prefix="k", from_revision=first) as watch,
            kv.lock("forked") as lock,
            kv.election("forked").campaign() as leader,
            kv.lease() as lease,
            kv.queue("forked").take() as job,
        ):
            watch.next()  # the second event stays in the buffer
            in_child(check)
            view.wait_for(kv.put("k", "2").revision)
            print(view["k"].text, watch.next().key, lock.holder().token == lock.token)
    """
    assert output_of(code, cluster.endpoints) == "2 b'k2' True\n"


def test_async_handles_after_fork_fail_without_waiting(cluster: Cluster) -> None:
    code = """
    async def main():
        async def changed():
            await anext(view.changes())

        def check():
            for call in (watch.next, changed, lambda: view.wait_for(1), lock.acquire):
                assert is_rejected(lambda: asyncio.run(call())), call
            assert asyncio.run(lock.lost.wait())
            asyncio.run(view.__aexit__(None, None, None))
            asyncio.run(watch.close())

        async with (
            kvorum.AsyncClient(sys.argv[1], timeout=30) as kv,
            kv.view(key="k") as view,
            kv.watch("k") as watch,
            kv.lock("forked async", ttl=60) as lock,
        ):
            in_child(check)
            await kv.put("k", "2")
            print((await watch.next()).value, (await lock.holder()).token == lock.token)

    asyncio.run(main())
    """
    assert output_of(code, cluster.endpoints) == "b'2' True\n"


@pytest.mark.parametrize(
    "start",
    [
        "threading.Thread(target=lambda: (threading.main_thread().join(), work())).start()",
        "atexit.register(work)",
    ],
    ids=["thread", "atexit"],
)
def test_clients_after_main_thread_returns_resolve_host_names(cluster: Cluster, start: str) -> None:
    code = f"""
    async def read():
        async with kvorum.AsyncClient(sys.argv[1], timeout=20) as other:
            print((await other.get("k")).text)

    def work():
        with kv:
            kv.put("k", "written")
        loop = asyncio.new_event_loop()
        loop.run_until_complete(read())
        loop.close()

    kv = kvorum.Client(sys.argv[1], timeout=20)
    {start}
    """
    assert output_of(code, cluster.endpoints.replace("127.0.0.1", "localhost")) == "written\n"


def test_client_under_freezegun_times_out_and_renews_locks(cluster: Cluster) -> None:
    code = """
    from freezegun import freeze_time

    with freeze_time("2001-01-01"), kvorum.Client(sys.argv[2], timeout=0.1) as kv:
        try:
            kv.get("k")
        except kvorum.Unavailable:
            print("timed out")
    with kvorum.Client(sys.argv[1], timeout=30) as kv, freeze_time("2001-01-01") as clock:
        with kv.lock("frozen", ttl=6) as lock:
            clock.move_to("1999-01-01")
            previous = lock.remaining
            while (remaining := lock.remaining) <= previous:
                previous = remaining
                assert not lock.lost.wait(0.05)
            print("renewed")
    """
    assert output_of(code, cluster.endpoints, UNREACHABLE) == "timed out\nrenewed\n"
