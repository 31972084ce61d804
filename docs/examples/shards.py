"""Divide 16 shards among the live processes of this program, with fenced writes.

Every worker computes the same division from the members of a party, and holds a lock for each of
its shards. The workers may briefly disagree about the members, but a lock has only one holder.

Usage: python shards.py [TTL_SECONDS]
"""

import asyncio
import hashlib
import itertools
import os
import signal
import socket
import sys
from contextlib import suppress

from kvorum import JSON, AsyncClient, DeadlineExceeded, LockLost, Unavailable, UnknownOutcome

SHARDS = range(16)
NAME = f"{socket.gethostname()}:{os.getpid()}"


def divide(workers):
    """Return the shards of each worker. The shares differ in size by at most one."""
    # Rendezvous hashing: the order of two pairs does not depend on the other workers, so most
    # shards keep their worker. The built-in hash() would differ between processes.
    pairs = itertools.product(SHARDS, workers)
    pairs = sorted(pairs, key=lambda pair: hashlib.sha256(repr(pair).encode()).digest())
    shares = {worker: set() for worker in workers}
    free = set(SHARDS)
    for extra in (0, 1):  # equal shares first, then the remainder
        for shard, worker in pairs:
            if shard in free and len(shares[worker]) < len(SHARDS) // len(shares) + extra:
                shares[worker].add(shard)
                free.remove(shard)
    return shares


async def step(kv, shard):
    """Increment the count of `shard`. Without the fence, a paused worker would undo increments."""
    item = await kv.typed(JSON).get(f"shard/{shard}")
    count = item.value["count"] if item else 0
    await asyncio.sleep(0.2)  # the real work
    await kv.typed(JSON).put(f"shard/{shard}", {"count": count + 1, "by": NAME})


async def serve(kv, shard, ttl):
    """Work on `shard` until the task is cancelled, which releases the lock."""
    while True:
        try:
            async with kv.lock(f"shard/{shard}", ttl=ttl, owner=NAME):  # fences its block
                while True:
                    await step(kv, shard)
        except (LockLost, Unavailable, DeadlineExceeded, UnknownOutcome) as error:
            print(f"retrying shard {shard}: {error}", file=sys.stderr)
            await asyncio.sleep(0.2)


async def main(ttl):
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
    async with AsyncClient() as kv:
        party = kv.party("shards", ttl=ttl)
        async with party.join(NAME), asyncio.TaskGroup() as group:
            tasks = {}
            async for members in party.observe():
                # After a long pause, this worker is not a member until it has rejoined.
                mine = divide({member.value.decode() for member in members}).get(NAME, set())
                for shard in tasks.keys() - mine:
                    tasks.pop(shard).cancel()
                for shard in mine - tasks.keys():
                    tasks[shard] = group.create_task(serve(kv, shard, ttl))
                print(f"shards of {NAME}: {sorted(mine)}", flush=True)


if __name__ == "__main__":
    with suppress(asyncio.CancelledError, KeyboardInterrupt):  # SIGTERM or Ctrl-C
        asyncio.run(main(float(sys.argv[1]) if len(sys.argv) > 1 else 10))
