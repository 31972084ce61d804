"""Jobs show their worker, their age and their last failure, and the queues can be listed."""

import asyncio

import pytest

from kvorum import DecodeError, QueueCounts
from kvorum._recipes.queues.inspection import Inspection
from kvorum._recipes.queues.listing import CONCURRENT_QUEUES
from kvorum_proto.wire.job_failure import RECORD_BYTES_MAX
from tests.simulator.scenarios.process_cluster import run_client, run_processes
from tests.simulator.scenarios.queues.steps import fail, hang


def about(seconds):
    return pytest.approx(seconds, abs=0.2)


@pytest.mark.parametrize("has_waited", [False, True])
def test_running_job_shows_its_worker_and_the_time_since_its_claim(has_waited):
    async def program(kv):
        queue = kv.queue("q")
        hanging = asyncio.create_task(hang(queue)) if has_waited else None
        await asyncio.sleep(2)
        job_id = await queue.put("job")
        if hanging is None:
            await asyncio.sleep(2)
            assert (await queue.job(job_id)).worker is None
            hanging = asyncio.create_task(hang(queue))
        await asyncio.sleep(3)
        job = await queue.job(job_id)
        assert (job.state, job.worker) == ("running", kv._caller.environment.process())
        assert (job.age, job.is_older, job.failed_at) == (about(3), False, None)
        hanging.cancel()
        await asyncio.wait([hanging])

    run_client(program, partitions=1)


def test_age_after_a_compaction_is_a_lower_bound():
    async def program(kv):
        queue = kv.queue("q")
        job_id = await queue.put("job")
        async with queue.take():
            await asyncio.sleep(3)
            await kv.compact((await kv.put("key", "")).revision)
            await asyncio.sleep(2)
            for info in (await queue.job(job_id), *await kv.queues()):
                assert (info.age, info.is_older) == (about(2), True)

    run_client(program, partitions=1)


@pytest.mark.parametrize("options", [{"deliveries_max": 1}, {"retry_delay": 60}])
def test_failure_shows_its_worker_and_time_even_after_a_compaction(options):
    imitation = "down\n(failed at 2001-01-01T00:00:00.000+00:00 on another host)"

    async def program(kv):
        queue = kv.queue("q", **options)
        ids = await queue.put_many(["imitation", "long"])
        await fail(queue, OSError(imitation))
        await fail(queue, OSError("x" * 2 * RECORD_BYTES_MAX))
        failed_at = (await Inspection(kv._recipes, queue._keys, None)._clock()).now_us / 1e6
        await asyncio.sleep(2)
        await kv.compact((await kv.put("key", "")).revision)
        first, second = jobs = [await queue.job(job_id) for job_id in ids]
        assert first.error == f"OSError: {imitation}"
        assert second.error.endswith("xxx")
        for job in jobs:
            assert job.worker == kv._caller.environment.process()
            assert (job.failed_at, job.age) == (about(failed_at), None)

    run_client(program, partitions=1)


def test_job_that_is_finished_or_unknown_is_not_found():
    async def program(kv):
        queue = kv.queue("q")
        finished, waiting = await queue.put_many(["finished", "waiting"])
        async with queue.take():
            pass
        assert (await queue.job(waiting)).text == "waiting"
        assert [await queue.job(job_id) for job_id in (finished, 0, -1, 10**9)] == [None] * 4
        assert await kv.queue("other").job(waiting) is None
        with pytest.raises(TypeError, match="job_id"):
            await queue.job(str(waiting))

    run_client(program, partitions=1)


def test_queues_are_listed_by_name_within_the_namespace():
    names = [b"\xff", b"{user/7}/mail", *(b"q%02d" % n for n in range(CONCURRENT_QUEUES))]

    async def program(process):
        async with process.client() as kv, process.client(namespace="team") as team:
            assert await kv.queues() == ()
            await kv.queue("teammate").put("job")
            for name in names:
                await team.queue(name).put("job")
            await team.queue("q00").put_many(["job"] * 50)
            await team.queue("drained").remove(await team.queue("drained").put("job"))
            queues = await team.queues()
            assert [queue.name for queue in queues] == sorted(names)
            assert queues[0].counts == QueueCounts(51, 0, 0, 0, 0)
            assert queues[0].age > 0
            everything = [b"teammate", *(b"team/" + name for name in names)]
            assert [queue.name for queue in await kv.queues()] == sorted(everything)

    run_processes(program, partitions=2)


def test_age_of_a_queue_counts_from_when_a_job_became_available():
    async def ages(kv):
        return {queue.name: queue.age for queue in await kv.queues()}

    async def program(kv):
        retried = kv.queue("retried", deliveries_max=1)
        await retried.put("first")
        await fail(retried)
        await kv.queue("unattended").put("job", delay=3)
        await asyncio.sleep(2)
        assert await ages(kv) == {b"retried": None, b"unattended": None}
        await retried.put("second")
        await asyncio.sleep(3)
        await retried.retry()
        assert await ages(kv) == {b"retried": about(3), b"unattended": about(2)}

    run_client(program, partitions=1)


def test_value_that_cannot_be_decoded_names_its_job():
    async def program(kv):
        queue = kv.queue("q")
        job_id = await queue.put(b"\xff")
        async with queue.take() as taken:
            for job in (taken, await queue.job(job_id)):
                with pytest.raises(DecodeError, match=f"the value of job {job_id}: Unicode"):
                    _ = job.text
                with pytest.raises(DecodeError, match=f"job {job_id}"):
                    job.json()

    run_client(program, partitions=1)


def test_object_as_the_value_of_a_recipe_is_rejected_with_a_remedy_that_works():
    async def program(kv):
        for call in (
            lambda: kv.queue("q").put({"to": "ada"}),
            lambda: kv.queue("q").put_many([["ada"]]),
            lambda: kv.party("p").join({"host": "a"}),
        ):
            with pytest.raises(TypeError, match=r"for example with json\.dumps$"):
                await call()

    run_client(program, partitions=1)
