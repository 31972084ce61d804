"""Tests of the blocking client's thread and fork detection, without a cluster."""

import asyncio
import subprocess
import sys

import pytest

from kvorum import ClientClosed, UnknownOutcome
from kvorum._blocking import Blocking, releasing
from kvorum._io import process
from kvorum._io.green import Inbox, thread_id
from kvorum._io.loop_runner import LoopRunner
from kvorum._io.loop_thread import LoopThread

FORK_WITHOUT_HOOKS = f"""
import ctypes, os
from {process.__name__} import current_process
parent = current_process()
if ctypes.PyDLL(None).fork() == 0:
    os._exit(current_process() == parent)
assert os.wait()[1] == 0 and current_process() == parent
"""


def test_fork_without_hooks_is_detected():
    assert subprocess.run([sys.executable, "-c", FORK_WITHOUT_HOOKS], check=False).returncode == 0


def test_runner_closes_only_after_the_last_hold():
    inbox, holds = Inbox(), ["a lock"]

    async def close():
        inbox.put(("closed", len(holds)))

    runner = LoopRunner(close)
    runner.start(inbox.put)
    runner.post(lambda: runner.close_when_idle(lambda: bool(holds)))
    runner.post(lambda: inbox.put(thread_id()))
    assert inbox.get(30) not in (None, thread_id())
    assert inbox.get(0.05) is None
    holds.clear()
    assert inbox.get(30) == ("closed", 0)


def test_close_does_not_replace_the_error_of_an_ended_request():
    requests = []

    async def close():  # never suspends, like that of a client without connections
        requests[0].set_exception(UnknownOutcome("the response was lost"))

    async def commit():
        requests.append(asyncio.get_running_loop().create_future())
        thread.close()
        await asyncio.wait(requests)
        return requests[0].result()

    thread = LoopThread(close, is_holding=lambda: False)
    with pytest.raises(UnknownOutcome):
        thread.run(commit)


def test_exit_that_raises_client_closed_does_not_run_in_the_background():
    commits = []
    may_close = asyncio.Event()

    async def start_closing():
        thread.close()

    async def commit(transaction):
        commits.append(transaction)

    thread = LoopThread(may_close.wait, is_holding=lambda: False)
    thread.run(start_closing)
    with pytest.raises(ClientClosed):
        releasing(commit)(Blocking("transaction", thread))
    thread.post(may_close.set)
    thread.close()
    assert not commits
