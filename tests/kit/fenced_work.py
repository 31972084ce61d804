"""Updates under a lock and a two-stage job pipeline, for the simulator and real processes.

An update appends its name to a list. An order becomes two parcels, and each stage counts its jobs.
Before each write, the caller's `disturb` gets the lease of the hold, and may pause or revoke it.
"""

from collections import Counter
from contextlib import suppress

from kvorum import LockLost, unfenced

LISTS = ("list/a", "list/b", "list/c")
STYLES = ("put", "2pc", "3pc")
STAGES = ("orders", "parcels")


async def undisturbed(lease):
    """Let the write follow immediately."""


async def update(kv, key, name, style, disturb=undisturbed, *, is_fenced=True, ttl=30):
    """Append `name` to the list in `key`. Return whenever the write was acknowledged."""
    lock = kv.lock("lists", ttl=ttl)
    with unfenced():  # so that only `holding` fences the write
        await lock.acquire()
    try:
        # Unlike the lock, its fence leaves every rejection to the cluster.
        holding = lock.fence if is_fenced else None
        lease = lock._taken().kept_lease.lease
        item = await kv.get(key)
        value = (item.value.decode() if item else "") + f" {name}"
        await disturb(lease)
        if style == "put":
            await kv.put(key, value, holding=holding)
        else:
            async with kv.transaction(protocol=style, holding=holding) as t:
                t.put(key, value)
    finally:
        with suppress(LockLost):
            await lock.release()


async def work(kv, stage, protocol, disturb=undisturbed, *, is_fenced=True, ttl=30):
    """Process one job of `stage`."""

    async def process(t):
        name = job.value.decode()
        t.increment(f"done/{name}")
        t.put(f"recent/{name}", "", ttl=ttl)
        if stage == "orders":
            for parcel in _parcels(name):
                t.enqueue(kv.queue("parcels"), parcel)
        if is_fenced:
            t.finish(job)

    async with kv.queue(stage, ttl=ttl, retry_delay=0).take(timeout=ttl) as job:
        await disturb(job._taken.contender.kept_lease.lease)
        await kv.run_transaction(process, protocol=protocol)


def _parcels(order):
    return f"{order}.1", f"{order}.2"


async def anomalies(kv, updates, orders):
    """Drain the pipeline, and describe what is lost or doubled. The arguments are the names of the
    acknowledged updates and orders.
    """
    for stage in STAGES:
        while await kv.queue(stage).size():
            await work(kv, stage, "2pc")
    listed = Counter()
    async for item in kv.scan(prefix="list/"):
        listed.update(item.value.decode().split())
    done = Counter({one.key.decode()[5:]: int(one.value) async for one in kv.scan(prefix="done/")})
    started = {*orders, *(name.partition(".")[0] for name in done)}
    jobs = [name for order in started for name in (order, *_parcels(order))]
    return [
        f"{kind} {name} was applied {counts[name]} times"
        for kind, names, counts in (("update", {*updates, *listed}, listed), ("job", jobs, done))
        for name in sorted(names)
        if counts[name] != 1
    ]
