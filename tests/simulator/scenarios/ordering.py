"""A queue scenario with groups and a pause.

A job of a group appends itself to the group's log, with a read and a fenced write. The group
`HALTED` starts with a job that always fails. A job's id and a delivery's token are revisions of the
queue's partition, so they show the order of puts, claims and pauses.
"""

import asyncio
from collections import Counter, defaultdict
from contextlib import asynccontextmanager
from functools import partial
from itertools import count

from kvorum import DeadlineExceeded, KvorumError
from kvorum._io.logger import LOGGER
from kvorum_proto.wire.queue_keys import DIGITS
from tests.simulator.checks.checkers import require
from tests.simulator.scenarios.shared_resource import Visitor

NAME = "ordering"
TTL = 1.0
DELIVERIES_MAX = 3
GROUPS = (b"a", b"a0", b"b")
HALTED = b"halted"
POISON = b"poison"
PROTOCOLS = ("2pc", "3pc")

# `work` logs each failed job with a traceback, which would bury the report of a run.
LOGGER.addFilter(lambda record: repr(NAME) not in (record.args or ()))


class Ordering:
    """Each group runs in order and one job at a time."""

    def __init__(self, run):
        self._run, self._generator = run, run.generator
        self._retry_delay = self._generator.choice((0, 0.05))
        self._values = count(1)
        self._groups = {}
        """The group of each job that may have been added, by its value."""
        self._added = defaultdict(list)
        """The values of the acknowledged jobs, by group."""
        self._ahead = {}
        """The jobs that must complete before each job starts."""
        self._completed = set()
        self._maybe_removed = set()
        self._inside = defaultdict(dict)
        self._claims = []
        """The token, the job's id and the group of each delivery."""
        self._appended = []
        self._pauses = []
        """Ranges of revisions in which the queue was paused."""
        self._resumes_started = self._resumes_returned = 0
        self._has_poison = False

    def _queue(self, kv):
        return kv.queue(NAME, ttl=TTL, retry_delay=self._retry_delay, deliveries_max=DELIVERIES_MAX)

    async def act(self, kv, process):
        """Add, process or repair jobs, or pause the queue."""
        queue = self._queue(kv)
        size = await queue.size()
        choice = self._generator.random()
        if choice < 0.08:
            async with self._paused(queue, kv, process):
                await asyncio.sleep(self._generator.expovariate(1 / 0.1))
        elif choice < 0.16:
            await self._repair(queue)
            await _check_states(kv, queue, process)
        elif choice < 0.22:
            await self._add_to_halted_group(kv, queue)
        elif choice < 0.45 or size <= len(self._added[HALTED]):
            await self._add(kv, queue, self._generator.choice((None, *GROUPS, *GROUPS)))
        else:
            await self._consume(kv, queue, process)

    # --- Producers ---

    def _new_value(self, group):
        value = b"%d" % next(self._values)
        self._groups[value] = group
        return value

    async def _add(self, kv, queue, group):
        values = [self._new_value(group) for _ in range(self._generator.randint(1, 3))]
        for position, value in enumerate(values if group else ()):
            self._ahead[value] = {*self._added[group], *values[:position]}
        if self._generator.random() < 0.4:
            await self._enqueue(kv, queue, values, group=group)
        else:
            await queue.put_many(values, group=group)
        self._added[group] += values

    async def _enqueue(self, kv, queue, values, **options):
        async with kv.transaction(protocol=self._generator.choice(PROTOCOLS)) as t:
            t.put(b"order/" + values[0], "")  # usually in another partition
            for value in values:
                t.enqueue(queue, value, **options)

    async def _add_to_halted_group(self, kv, queue):
        if self._has_poison:
            await self._add(kv, queue, HALTED)
        else:
            self._groups[POISON] = HALTED
            await queue.put(POISON, group=HALTED)
            self._has_poison = True

    # --- Operators ---

    @asynccontextmanager
    async def _paused(self, queue, kv, process):
        resumes = self._resumes_returned
        await queue.pause()
        before = await kv.get(queue._keys.paused)
        # A resume that has not returned may take effect at any time.
        process.require(before or self._resumes_started > resumes, "the pause had no effect")
        yield
        end = await queue.put(self._new_value(None))
        after = await kv.get(queue._keys.paused)
        if before and after and before.create_revision == after.create_revision:
            self._pauses.append(range(before.create_revision, end))
        await self._resume(queue)

    async def _resume(self, queue):
        self._resumes_started += 1
        await queue.resume()
        self._resumes_returned += 1

    async def _repair(self, queue):
        """Retry or remove a job in any state, but keep the poison."""
        jobs = [job async for job in queue.jobs(limit=20)]
        jobs = [job for job in jobs if job.value != POISON]
        if not jobs:
            return
        job = self._generator.choice([job for job in jobs if job.state == "failed"] or jobs)
        if self._generator.random() < 0.5:
            await queue.retry(job.id)
        else:
            self._maybe_removed.add(job.value)
            await queue.remove(job.id)

    # --- Consumers ---

    async def _consume(self, kv, queue, process):
        generator = self._generator
        if generator.random() < 0.2:  # the process that paused the queue may have died
            await self._resume(queue)
        if generator.random() < 0.5:
            try:
                timeout = generator.choice((0, 0.1, 1))
                async with queue.take(timeout=timeout) as job:
                    self._observe(job, process.require)
                    await self._handle(kv, process, job)
            except DeadlineExceeded as error:
                if "no job arrived" not in str(error):
                    raise
            return
        stop = asyncio.Event()

        async def handle(job):
            if generator.random() < 0.2:
                stop.set()
            await self._handle(kv, process, job)

        def start(job):
            process.require(not stop.is_set(), f"job {job.id} started after the stop")
            self._observe(job, process.require)
            return handle(job)

        timer = asyncio.get_running_loop().call_later(generator.expovariate(1 / 0.3), stop.set)
        try:
            await queue.work(start, stop=stop, concurrency=generator.randint(1, 3))
        finally:
            timer.cancel()

    async def _handle(self, kv, process, job):
        visitor = Visitor(process, f"do job {job.id}", job.token, job.lost.is_set)
        inside = self._inside[job.group or job.id]
        others = [
            str(other)
            for value, other in inside.values()
            if other.counts and value not in self._maybe_removed
        ]
        process.require(
            not others or not self._run.clocks_agree or job.value in self._maybe_removed,
            f"{visitor} concurrently with {others}",
        )
        token = job.token
        inside[token] = job.value, visitor
        leave = partial(inside.pop, token, None)
        try:
            await self._perform(kv, job, partial(self._disturb, kv, process, job, leave), leave)
        finally:
            leave()

    async def _disturb(self, kv, process, job, leave):
        if not process.faults_stopped and self._generator.random() < 0.15:
            leave()  # the consumer does not notice this loss, and writes after its successor
            await kv.revoke_lease(job._taken.contender.kept_lease.lease)
            await asyncio.sleep(self._generator.expovariate(1 / 0.3))
        if self._generator.random() < 0.2:
            self._run.maybe_inject_fault(process)
        await asyncio.sleep(self._generator.expovariate(1 / 0.02))
        if self._generator.random() < 0.15 and not process.faults_stopped:
            raise KvorumError("the work failed")

    def _observe(self, job, require):
        value = job.value
        require(self._groups[value] == job.group, f"job {value} has the group {job.group}")
        is_halted = job.group == HALTED and value != POISON and self._has_poison
        require(not is_halted, f"job {value} started although its group is halted")
        skipped = self._ahead.get(value, set()) - self._completed - self._maybe_removed
        require(not skipped, f"job {value} started before the jobs {sorted(skipped)}")
        self._claims.append((job.token, job.id, job.group))

    async def _perform(self, kv, job, disturb, leave):
        """Run a job. Call `leave` before a transaction finishes it, which frees its group."""
        if job.value == POISON:
            raise KvorumError("the work always fails")
        key = b"log/" + (job.group or job.value)
        item = await kv.get(key)
        await disturb()
        entry = b"%d:%d" % (job.id, job.token)
        log = (item.value + b" " if item else b"") + entry
        if self._generator.random() < 0.5:
            await kv.put(key, log)
            self._completed.add(job.value)
        else:
            async with kv.transaction(protocol=self._generator.choice(PROTOCOLS)) as t:
                t.put(key, log)
                t.increment(b"finished/" + job.value)
                t.finish(job)
                self._completed.add(job.value)
                leave()
        if job.group:
            self._appended.append(entry)

    # --- The final check ---

    async def check(self, kv):
        """Drain the queue, first around the halted group, and check the history."""
        queue = self._queue(kv)
        await queue.resume()
        await self._drain(kv, queue, HALTED)
        halted = [job async for job in queue.jobs()]
        states = [job.state for job in halted]
        expected = ["failed", *["blocked"] * len(halted)][: len(halted)]
        require(states == expected, f"the jobs of the halted group are {states}")
        counts = await queue.counts()
        require(counts.halted == bool(halted), f"{counts} with {len(halted)} halted jobs")
        self._has_poison = False
        for job in halted:
            if job.value == POISON:
                await queue.remove(job.id)
        await self._drain(kv, queue, b"")
        left = [item.key async for item in kv.scan(prefix=queue._keys.prefix)]
        require(not left, f"the keys {left} were left behind")
        self._check_history()
        await self._check_logs(kv)

    async def _drain(self, kv, queue, halted):
        """Run all jobs, except the failed and blocked ones of the group `halted`."""
        while jobs := [
            job
            async for job in queue.jobs()
            if self._groups[job.value] != halted or job.state not in ("failed", "blocked")
        ]:
            for job in jobs:
                if job.state in ("failed", "delayed"):  # a clock may have been wrong
                    await queue.retry(job.id)
            try:
                async with queue.take(timeout=10) as job:
                    self._observe(job, require)
                    await self._perform(kv, job, partial(asyncio.sleep, 0), lambda: None)
            except DeadlineExceeded:
                # The take may have marked a job as failed instead of returning it.
                has_changed = any([(await queue.job(one.id)).state != one.state for one in jobs])
                require(has_changed, f"no job of {jobs} is delivered")
            except KvorumError as error:
                if "always fails" not in str(error):
                    raise

    def _check_history(self):
        last = Counter()
        for token, job, group in sorted(self._claims, key=lambda claim: claim[0]):
            require(not group or job >= last[group], f"job {job} was claimed after {last[group]}")
            last[group] = job
            is_paused = any(token in pause for pause in self._pauses)
            require(not is_paused, f"job {job} was claimed during a pause")
        added = {value for values in self._added.values() for value in values}
        missing = added - self._completed - self._maybe_removed
        require(not missing, f"the jobs {sorted(missing)} were added but never completed")

    async def _check_logs(self, kv):
        entries = set()
        for group in (*GROUPS, HALTED):
            item = await kv.get(b"log/" + group)
            log = item.value.split() if item else []
            writes = [tuple(map(int, entry.split(b":"))) for entry in log]
            require(writes == sorted(writes), f"the log of {group} is out of order: {writes}")
            entries.update(log)
        lost = sorted(set(self._appended) - entries)
        require(not lost, f"the acknowledged writes {lost} were overwritten")
        twice = [item.key async for item in kv.scan(prefix="finished/") if item.value != b"1"]
        require(not twice, f"{twice} were finished more than once")


async def _check_states(kv, queue, process):
    """Check that at one revision, each job has exactly one state key."""
    keys = [item.key async for item in kv.scan(prefix=queue._keys.prefix)]

    def jobs(*prefixes):
        return sorted(key[-DIGITS:] for key in keys if key.startswith(prefixes))

    states = jobs(queue._keys.job, queue._keys.delayed, queue._keys.failed)
    process.require(states == jobs(queue._keys.payload), f"a job has no single state: {keys}")
