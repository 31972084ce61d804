"""Tests that ``handling_signals`` installs signal handlers and restores the old ones on exit."""

import asyncio
import signal

from kvorum_cli.signals import handling_signals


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
