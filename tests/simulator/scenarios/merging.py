"""A queue scenario with job keys, of which some are remembered.

Each put has a new value or repeats the last one, and each run appends its value to its key's log,
with a read and a fenced write. Tokens are revisions, so they show the order of the runs.
"""

import asyncio
from collections import defaultdict
from dataclasses import dataclass
from itertools import count, pairwise
from math import inf

from kvorum import DeadlineExceeded, KvorumError
from kvorum._io.logger import LOGGER
from kvorum_proto.command_pb2 import StoredJob
from kvorum_proto.wire.queue_keys import DIGITS, NEVER
from tests.simulator.checks.checkers import require

NAME = "merging"
TTL = 1.0
DELIVERIES_MAX = 3
KEYS = (b"k", b"k0")
ONCE_KEYS = tuple(b"once/%d" % number for number in range(4))
PROTOCOLS = ("2pc", "3pc")

LOGGER.addFilter(lambda record: repr(NAME) not in (record.args or ()))


@dataclass
class Put:
    value: bytes
    started: int
    acknowledged: float = inf


class Merging:
    """A key runs one job at a time, never an outdated value, and once more after its last put."""

    def __init__(self, run):
        self._run, self._generator = run, run.generator
        run.setup.cluster.leases_expire = False  # the remembered keys outlast the run
        self._retry_delay = self._generator.choice((0, 0.05))
        self._steps = count(1)
        self._puts = defaultdict(list)
        self._runs = defaultdict(list)
        """The token, the value and the step of each run, by key."""
        self._appended = defaultdict(set)
        self._added_once = defaultdict(set)
        """The ids that the acknowledged puts of each remembered key have returned."""

    def _queue(self, kv):
        return kv.queue(NAME, ttl=TTL, retry_delay=self._retry_delay, deliveries_max=DELIVERIES_MAX)

    async def act(self, kv, process):
        queue = self._queue(kv)
        choice = self._generator.random()
        if choice < 0.3:
            await self._put(kv, queue, self._generator.choice(KEYS))
        elif choice < 0.4:
            await self._put_once(kv, queue)
        elif choice < 0.5:
            await _check_pending(kv, queue, process.require)
        else:
            await self._consume(kv, queue, process)

    # --- Producers ---

    async def _put(self, kv, queue, key):
        generator, puts = self._generator, self._puts[key]
        step = next(self._steps)
        is_repeated = puts and generator.random() < 0.3
        put = Put(puts[-1].value if is_repeated else b"%d" % step, step)
        puts.append(put)
        options = generator.choice(({}, {}, {"delay": 0.2}, {"group": b"shared"}))
        if generator.random() < 0.3:
            async with kv.transaction(protocol=generator.choice(PROTOCOLS)) as t:
                t.put(b"change/%d" % step, "")  # usually in another partition
                t.enqueue(queue, put.value, key=key, **options)
        else:
            await queue.put(put.value, key=key, **options)
        put.acknowledged = next(self._steps)

    async def _put_once(self, kv, queue):
        keys = self._generator.choices(ONCE_KEYS, k=2)
        if self._generator.random() < 0.3:
            async with kv.transaction() as t:
                t.enqueue(queue, "", key=keys[0], remember=86_400)
            self._added_once[keys[0]].add(0)
            return
        ids = await queue.put_many(["", ""], keys=keys, remember=86_400)
        for key, job in zip(keys, ids, strict=True):
            self._added_once[key].add(job)

    # --- Consumers ---

    async def _consume(self, kv, queue, process):
        try:
            async with queue.take(timeout=self._generator.choice((0, 0.3))) as job:
                await self._perform(kv, job, lambda: self._disturb(kv, queue, process, job))
        except DeadlineExceeded as error:
            if "no job arrived" not in str(error):
                raise

    async def _disturb(self, kv, queue, process, job):
        generator = self._generator
        if process.faults_stopped:
            return
        if job.key in KEYS and generator.random() < 0.4:
            await self._put(kv, queue, job.key)
        if generator.random() < 0.2:
            await kv.revoke_lease(job._taken.contender.kept_lease.lease)
            await asyncio.sleep(generator.expovariate(1 / 0.2))
        if generator.random() < 0.2:
            self._run.maybe_inject_fault(process)
        await asyncio.sleep(generator.expovariate(1 / 0.05))
        if generator.random() < 0.3:
            raise KvorumError("the work failed")

    async def _perform(self, kv, job, disturb):
        key = job.key
        if key in ONCE_KEYS:
            await disturb()
            async with kv.transaction() as t:
                t.finish(job)
                t.increment(key)
            return
        self._runs[key].append((job.token, job.value, next(self._steps)))
        item = await kv.get(b"log/" + key)
        await disturb()
        token = b"%d" % job.token
        log = (item.value + b" " if item else b"") + token
        if self._generator.random() < 0.5:
            await kv.put(b"log/" + key, log)
        else:
            async with kv.transaction(protocol=self._generator.choice(PROTOCOLS)) as t:
                t.finish(job)
                t.put(b"log/" + key, log)
        self._appended[key].add(token)

    # --- The final check ---

    async def check(self, kv):
        queue = self._queue(kv)
        await _check_pending(kv, queue, require)
        while jobs := [job async for job in queue.jobs()]:
            for job in jobs:
                await queue.retry(job.id)  # a clock may have been wrong
            try:
                async with queue.take(timeout=10) as job:
                    await self._perform(kv, job, lambda: asyncio.sleep(0))
            except DeadlineExceeded:
                # The take may have merged or failed a job instead of returning it.
                require(jobs != [job async for job in queue.jobs()], f"{jobs} are not delivered")
        left = [item.key async for item in kv.scan(prefix=queue._keys.prefix) if not item.lease]
        require(not left, f"the keys {left} were left behind")
        for key in KEYS:
            self._check_values(key)
            item = await kv.get(b"log/" + key)
            lost = self._appended[key] - set(item.value.split() if item else ())
            require(not lost, f"overlapping runs of {key} have overwritten {sorted(lost)}")
        for key, ids in self._added_once.items():
            require(len(ids - {0}) <= 1, f"the remembered key {key} has added the jobs {ids}")
            item = await kv.get(key)
            require(item and item.value == b"1", f"the remembered key {key} has the runs {item}")

    def _check_values(self, key):
        puts = self._puts[key]
        runs = sorted(self._runs[key])

        def is_older(value, step):
            """Return whether all puts of `value` have returned before `step`."""
            return all(put.acknowledged < step for put in puts if put.value == value)

        for (_, earlier, _), (_, later, _) in pairwise(runs):
            first_put = min(put.started for put in puts if put.value == earlier)
            require(not is_older(later, first_put), f"{key} ran {later} after the newer {earlier}")
        for put in puts:
            if put.acknowledged < inf:
                has_run = any(step > put.started for _, _, step in runs)
                require(has_run, f"no run of {key} followed {put}")
                require(not is_older(runs[-1][1], put.started), f"{put} of {key} was dropped")


async def _check_pending(kv, queue, require):
    """Check that at one revision, a key has at most a job, and a second one behind a claim."""
    stored = {item.key: item.value async for item in kv.scan(prefix=queue._keys.prefix)}
    keys = queue._keys
    jobs = defaultdict(list)
    for name, value in stored.items():
        if name.startswith(keys.options):
            jobs[StoredJob.FromString(value).key].append(name[-DIGITS:])
    for key, (first, *others) in jobs.items():
        require(len(others) <= 1, f"the key {key} has the jobs {[first, *others]}")
        for job in others:
            require(stored.get(keys.delayed + job) == NEVER, f"both jobs of {key} can run")
            # The first job stays in the line if it loses its claim, until it is claimed again.
            require(keys.job + first in stored, f"the key {key} has two pending jobs")
