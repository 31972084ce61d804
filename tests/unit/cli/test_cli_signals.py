"""Tests of the CLI's temporary signal handlers."""

import asyncio
import signal
import weakref

import pytest

from kvorum_cli.signals import exiting_on_termination, handling_signals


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


def test_second_termination_interrupts_a_blocked_event_loop() -> None:
    survived: list[int] = []

    async def body() -> None:
        for count in (1, 2):
            signal.raise_signal(signal.SIGTERM)
            survived.append(count)

    with pytest.raises(SystemExit), exiting_on_termination():
        asyncio.run(body())
    assert survived == [1]
