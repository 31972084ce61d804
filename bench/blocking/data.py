"""The keys, values and settings that the workloads of all systems share."""

import random

from bench.load import VALUE_BYTES

WORKERS_MAX = 8
ACCOUNTS = [f"/account{number}" for number in range(200)]
BALANCES = [f"/balance{number}" for number in range(WORKERS_MAX)]
"""The key that each worker updates under its own lock."""
KEY = "/key"
COUNTER = "/counter"
SHARED_LOCK = "/shared"
HELD_LOCK = "/held"
VALUE = bytes(VALUE_BYTES)

TIMEOUT_SECONDS = 60
LOCK_TTL_SECONDS = 10
"""The default of kvorum's locks."""
HELD_TTL_SECONDS = 86_400
"""The TTL of `HELD_LOCK` in systems whose clients do not renew locks."""
LOCK_POLL_SECONDS = 0.005
"""The pause between two attempts in systems that do not queue waiters."""


def own_lock(worker: int) -> str:
    """Return the name of the lock that only `worker` uses."""
    return f"/own{worker}"


def random_transfer() -> dict[str, int]:
    """Return two accounts, with the amount to add to each."""
    source, target = random.sample(ACCOUNTS, 2)
    return {source: -1, target: 1}
