"""Tests of the CLI's temporary signal handlers."""

import asyncio
import math
import signal
import ssl
import subprocess
import sys
import weakref
from contextlib import closing
from pathlib import Path

import pytest

from kvorum_cli import signals
from kvorum_cli.main import run
from kvorum_cli.signals import deferring_signals, exiting_on_termination, handling_signals


def test_signal_is_handled_inside_block_unless_ignored() -> None:
    received: list[int] = []
    ignored = signal.signal(signal.SIGUSR2, signal.SIG_IGN)
    before = signal.getsignal(signal.SIGUSR1)

    async def body() -> None:
        with handling_signals((signal.SIGUSR1, signal.SIGUSR2), received.append):
            signal.raise_signal(signal.SIGUSR2)
            signal.raise_signal(signal.SIGUSR1)
            await asyncio.sleep(0)
        assert signal.getsignal(signal.SIGUSR1) == before

    try:
        asyncio.run(body())
    finally:
        signal.signal(signal.SIGUSR2, ignored)
    assert received == [signal.SIGUSR1]


def test_termination_in_an_event_loop_exits_even_from_a_finalizer() -> None:
    async def body() -> None:
        # Python discards exceptions from finalizers, and asyncio runs one for every task.
        weakref.finalize(asyncio.Event(), signal.raise_signal, signal.SIGTERM)
        await asyncio.sleep(0)

    with pytest.raises(SystemExit, match="143"), exiting_on_termination():
        asyncio.run(body())


def test_second_termination_does_not_interrupt_the_cleanup(monkeypatch) -> None:
    monkeypatch.setattr(signals, "REPEAT_SECONDS", math.inf)
    cleaned: list[bool] = []

    async def body() -> None:
        try:
            signal.raise_signal(signal.SIGTERM)
            await asyncio.Event().wait()
        finally:
            signal.raise_signal(signal.SIGHUP)
            cleaned.append(True)

    with pytest.raises(SystemExit, match="143"), exiting_on_termination():
        asyncio.run(body())
    assert cleaned


BLOCKED_LOOP = """
import asyncio, signal, time
from kvorum_cli import signals

async def body():
    signal.raise_signal(signal.SIGTERM)
    time.sleep(signals.REPEAT_SECONDS)
    signal.raise_signal(signal.SIGTERM)
    print("survived", flush=True)

signals.REPEAT_SECONDS = 0.01
with signals.exiting_on_termination():
    asyncio.run(body())
"""


def test_later_termination_ends_a_blocked_event_loop() -> None:
    done = subprocess.run([sys.executable, "-c", BLOCKED_LOOP], capture_output=True, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (143, b"", b"")


def test_termination_in_the_last_iteration_of_a_loop_is_not_lost() -> None:
    with closing(asyncio.new_event_loop()) as loop:
        loop.call_soon(signal.raise_signal, signal.SIGTERM)
        loop.stop()
        with pytest.raises(SystemExit, match="143"), exiting_on_termination():
            loop.run_forever()


def test_deferred_signal_is_delivered_after_the_block() -> None:
    finished: list[bool] = []

    def body() -> None:
        with deferring_signals():
            signal.raise_signal(signal.SIGTERM)
            finished.append(True)

    with pytest.raises(SystemExit, match="143"), exiting_on_termination():
        body()
    assert finished


def test_interrupted_certificate_renewal_leaves_a_matching_pair(tmp_path, monkeypatch) -> None:
    directory = ["--directory", str(tmp_path)]
    assert run(["cert", "ca", *directory]) == run(["cert", "node", "n1", *directory]) == 0
    replace = Path.replace

    def replace_and_interrupt(source, target):
        replace(source, target)
        signal.raise_signal(signal.SIGTERM)

    monkeypatch.setattr(Path, "replace", replace_and_interrupt)
    with pytest.raises(SystemExit, match="143"), exiting_on_termination():
        run(["cert", "node", "n1", "--force", *directory])
    # This raises SSLError if the key does not match the certificate.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "n1.pem", tmp_path / "n1.key")
