"""Measure how long a node whose disk stalls again and again leads its partition."""

import asyncio
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from bench.crowd import put_fails
from kvorum import AsyncClient
from tests.kit.cluster import Cluster

GROUP = 1
PAUSE_SECONDS = 0.1


class Pattern(NamedTuple):
    """For `stall` seconds of every `period`, each sync takes `stall` seconds."""

    stall: float
    period: float
    seconds: float
    """The duration of the observation."""


PATTERNS = {"stutter": Pattern(0.9, 1, 20), "stall": Pattern(2, 12, 100)}


async def observe(
    cluster: Cluster, writers: Sequence[AsyncClient], delay_file: Path, pattern: Pattern
) -> dict[str, float]:
    """Stall the leader of `GROUP` through its `delay_file`, while `writers` put keys."""
    slow = await cluster.leader(GROUP)
    failures = 0

    async def stall() -> None:
        while True:
            delay_file.write_bytes(bytes(round(pattern.stall * 1000)))
            await asyncio.sleep(pattern.stall)
            delay_file.write_bytes(b"")
            await asyncio.sleep(pattern.period - pattern.stall)

    async def write(kv: AsyncClient, key: str) -> None:
        nonlocal failures
        while True:
            has_failed = await put_fails(kv, key)
            failures += has_failed
            await asyncio.sleep(PAUSE_SECONDS)

    started = time.monotonic()
    led_until, returns, was_leading = 0.0, 0, True
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(write(kv, str(number))) for number, kv in enumerate(writers)]
        tasks.append(group.create_task(stall()))
        while time.monotonic() - started < pattern.seconds:
            is_leading = await cluster.leader(GROUP) is slow
            if is_leading:
                led_until = time.monotonic() - started
                returns += not was_leading
            was_leading = is_leading
            await asyncio.sleep(PAUSE_SECONDS)
        for task in tasks:
            task.cancel()
    return {
        "slow node last led after, seconds": led_until,
        "returns of its leadership": returns,
        "failed puts": failures,
    }
