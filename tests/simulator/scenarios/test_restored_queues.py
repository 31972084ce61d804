"""Groups, job keys and the pause after a restore from an archive."""

import asyncio
import random
from itertools import count

import pytest

from kvorum import QueueCounts
from kvorum._archive.state import archived_state
from kvorum_proto.text.times import from_microseconds
from kvorum_proto.wire.queue_keys import LINE, OPTIONS, queue_of
from tests.archive_model.archiving import archive
from tests.archive_model.contents import contents_of
from tests.archive_model.history import merged
from tests.archive_model.restored import restored_disk
from tests.archive_model.site import Site
from tests.archive_model.workload import RECIPE_TTL


def run_restored(state, directory, partitions, program):
    site = Site(1, partitions)
    site.mount(restored_disk(state, directory, partitions))
    site.run(program)


async def drain(queue):
    values = []
    for _ in range(await queue.size()):
        async with queue.take(timeout=3 * RECIPE_TTL) as job:
            values.append(job.value)
    return values


@pytest.mark.parametrize("partitions", [1, 2, 5])
def test_restore_keeps_groups_keys_and_pause(partitions, tmp_path):
    long = b"g" * 1024  # its options are stored as a large value

    async def fill(site):
        queue = site.kv.queue("mail", deliveries_max=1)
        await queue.put_many(["a1", "a2"], group="a")
        with pytest.raises(ZeroDivisionError):
            async with queue.take():
                raise ZeroDivisionError
        await queue.put_many(["b1", "b2"], group=long)
        keyed = await queue.put("keyed", key="key")
        files = site.kv.queue("files", ttl=RECIPE_TTL)
        await files.put("done", key="done", remember=86_400)
        await drain(files)
        await files.put("old", key="running")
        running = await files.take().__aenter__()
        await files.put("new", key="running")
        await queue.pause()
        await asyncio.sleep(1)
        time_us = site.now_us
        await asyncio.sleep(1)
        await queue.clear()
        await running.__aexit__(None, None, None)
        return time_us, keyed

    async def check(kv):
        queue = kv.queue("mail")
        assert await queue.counts() == QueueCounts(2, 0, 0, 1, 0, blocked=2, halted=1, paused=True)
        assert await queue.put("keyed", key="key") == keyed
        files = kv.queue("files")
        assert await files.put("done", key="done", remember=86_400) == 0
        async with files.take(timeout=3 * RECIPE_TTL) as job:
            assert job.value == b"new"
        assert await files.size() == 0
        await queue.put("b3", group=long)
        await queue.retry()
        await queue.resume()
        assert await drain(queue) == [b"a1", b"a2", b"b1", b"b2", b"keyed", b"b3"]
        assert not [item async for item in kv.scan(prefix=queue._keys.prefix)]

    location, (time_us, keyed) = archive(tmp_path / "archive", fill)
    with archived_state(location, from_microseconds(time_us), pytest.fail) as state:
        run_restored(state, tmp_path / "new", partitions, check)


async def enqueue_beside_a_worker(site):
    """Add the jobs of one group in transactions. Return times at which those were committing."""
    kv, chance, times = site.kv, random.Random(1), []
    queue = kv.queue("mail", ttl=RECIPE_TTL)
    site.set_jitter(0.003)
    stop = asyncio.Event()
    worker = asyncio.create_task(queue.work(lambda _: asyncio.sleep(0.02), stop=stop))
    for number in range(150):
        await asyncio.sleep(chance.uniform(0, 0.03))
        start_us = site.now_us
        async with kv.transaction(protocol=("2pc", "3pc")[number % 2]) as t:
            t.put(f"order/{number}", "")
            t.enqueue(queue, b"%03d" % number, group="group")
        times += range(start_us, site.now_us, (site.now_us - start_us) // 4)
    stop.set()
    await worker
    return times


def has_wrong_first_job(file):
    keys = [key[len(queue_of(key)) :] for key in merged(contents_of(file)[0]) if queue_of(key)]
    line, jobs = (
        sorted(key.removeprefix(kind) for key in keys if key.startswith(kind))
        for kind in (LINE, OPTIONS)
    )
    return line != jobs[:1]


def test_restore_during_a_commit_recomputes_the_first_job_of_a_group(tmp_path):
    async def check(kv):
        queue = kv.queue("mail")
        first, *others = [job async for job in queue.jobs()]
        assert first.state in ("waiting", "running")
        assert [job.state for job in others] == ["blocked"] * len(others)
        assert await drain(queue) == [job.value for job in (first, *others)]

    location, times = archive(tmp_path / "archive", enqueue_beside_a_worker)
    restores = count(1)
    for time_us in times:
        with archived_state(location, from_microseconds(time_us), lambda _: None) as state:
            if has_wrong_first_job(state.file):
                run_restored(state, tmp_path / "new", 2, check)
                if next(restores) == 2:
                    return
    pytest.fail("too few transactions have overlapped the end of a job")
