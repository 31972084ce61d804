"""Jobs that fail, and an operator who repairs their queues, for the simulator and real processes.

An order becomes a parcel in a second queue. The transaction that finishes a job counts it, so each
job must end in exactly one way: counted once, kept as failed, or removed. The start of a job's name
selects its behaviour: "flaky" fails in its first delivery, "poison" always, and "good" never.
"""

from collections import Counter
from contextlib import nullcontext, suppress

from kvorum import KvorumError

KINDS = ("good", "good", "flaky", "poison")
STAGES = ("orders", "parcels")
RETRY_DELAY = 0.05
DELIVERIES_MAX = 3


class JobFailed(Exception):
    """The work of a job has failed."""


async def undisturbed():
    """Let the work follow immediately."""


async def work(kv, stage, protocol="2pc", disturb=undisturbed, *, ttl=30, timeout=1):
    """Process one job of `stage`."""
    queue = kv.queue(stage, ttl=ttl, retry_delay=RETRY_DELAY, deliveries_max=DELIVERIES_MAX)

    async def process(t):
        t.finish(job)
        t.increment(f"done/{stage}/{name}")
        if stage == "orders":
            t.enqueue(kv.queue("parcels"), name, delay=RETRY_DELAY * (job.id % 2))

    try:
        async with queue.take(timeout=timeout) as job:
            assert 1 <= job.deliveries <= DELIVERIES_MAX
            name = job.value.decode()
            await disturb()
            if name.startswith("poison") or (name.startswith("flaky") and job.deliveries == 1):
                raise JobFailed(name)
            # A careless worker catches the errors of its transaction inside the job's block.
            with suppress(KvorumError) if job.token % 2 else nullcontext():
                await kv.run_transaction(process, protocol=protocol)
    except JobFailed:
        pass


class Ledger:
    """The orders and removals of a run. A call that fails may have had its effect."""

    def __init__(self):
        self.attempts = 0
        self.orders = set()
        self.removed = Counter()
        self.maybe_removed = set()

    async def order(self, kv, generator):
        self.attempts += 1
        name = f"{generator.choice(KINDS)}-{self.attempts}"
        await kv.queue("orders").put(name, delay=generator.choice((0, 0, RETRY_DELAY, 0.5)))
        self.orders.add(name)

    async def repair(self, kv, generator):
        """Remove or retry a random job."""
        stage = generator.choice(STAGES)
        queue = kv.queue(stage)
        jobs = [job async for job in queue.jobs(limit=8)]
        if not jobs:
            return
        job = generator.choice(jobs)
        if generator.random() < 0.5:
            await queue.retry(generator.choice((job.id, None)))
            return
        name = f"{stage}/{job.value.decode()}"
        attempt = name, object()
        self.maybe_removed.add(attempt)
        is_removed = await queue.remove(job.id)  # another task may change the count meanwhile
        self.removed[name] += is_removed
        self.maybe_removed.remove(attempt)

    async def anomalies(self, kv):
        """Drain the queues, and describe each job that did not end exactly once."""
        ends = Counter(self.removed)
        for stage in STAGES:
            queue = kv.queue(stage)
            await _drain(kv, stage)
            ends.update([f"{stage}/{job.value.decode()}" async for job in queue.jobs("failed")])
            await queue.clear("failed")
        done = {item.key.decode()[5:]: int(item.value) async for item in kv.scan(prefix="done/")}
        ends.update(done)
        orders = {f"orders/{name}" for name in self.orders}
        orders |= {name for name in ends if name.startswith("orders/")}
        parcels = {name.replace("orders", "parcels") for name in orders if name in done}
        uncertain = {name for name, _ in self.maybe_removed}
        expected = orders | parcels
        found = [
            f"{name} ended {ends[name]} times"
            for name in sorted(expected)
            if ends[name] != 1 and (ends[name] or name not in uncertain)
        ]
        found += [f"{name} was never added" for name in sorted(ends.keys() - expected)]
        return found + [f"{key!r} was left behind" for key in await _stored_keys(kv)]


async def _drain(kv, stage):
    queue = kv.queue(stage)
    while await queue.size():
        try:
            await work(kv, stage)
        except TimeoutError:  # a wrong clock may have delayed a job for a long time
            async for job in queue.jobs("delayed"):
                await queue.retry(job.id)


async def _stored_keys(kv):
    """Return the keys of both queues, except those that end with a consumer's lease."""
    prefixes = [kv._recipes.prefix_of("queue", stage) for stage in STAGES]
    return [
        item.key for prefix in prefixes async for item in kv.scan(prefix=prefix) if not item.lease
    ]
