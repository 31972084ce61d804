"""A final backup beside transactions, crashed clients and node restarts, in virtual time."""

import asyncio
import contextlib
import io
import itertools
import random

import pytest

from kvorum import ClusterFrozen, InvalidRequest, KvorumError, Unavailable
from kvorum._cluster.freeze import _raise_epoch
from kvorum._core.routing import CATALOG_GROUP
from kvorum_proto.wire.backup_file import BackupError, BackupReader, ItemsBlock, verify_backup
from tests.archive_model.site import Site

KEYS = [f"key {number}" for number in range(8)]


def values_in(file):
    reader = BackupReader(io.BytesIO(file.getvalue()), "test")
    blocks = (block for block in reader.blocks() if isinstance(block, ItemsBlock))
    return {key.decode(): value for block in blocks for key, value, *_ in block.items()}


def fail(*_):
    raise OSError("the disk is full")


async def assert_frozen(kv):
    for key in KEYS:
        with pytest.raises(ClusterFrozen, match="kvorum cluster resume"):
            await kv.put(key, "")


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.rotated(after=1)
def test_final_backup_has_every_acknowledged_write_and_whole_transactions(seed):
    site = Site(seed, partitions=(1, 3, 4)[seed % 3], nodes=3, replicas=3)
    chance = random.Random(seed)
    acknowledged = set()
    rejected = set()
    numbers = itertools.count()

    async def write(kv, protocol):
        while True:
            number = next(numbers)
            try:
                async with kv.transaction(protocol=protocol, timeout=2) as transaction:
                    for part in range(3):
                        transaction.put(f"{number}/{part}", "")
                acknowledged.add(number)
            except ClusterFrozen:
                rejected.add(number)
                await asyncio.sleep(0.3)
            except KvorumError:
                await asyncio.sleep(0.05)

    async def disturb(victims):
        await asyncio.sleep(chance.uniform(0, 0.1))
        for victim in victims:
            victim.kill()
        if seed % 2:
            site.kill_node()
            await asyncio.sleep(chance.uniform(0, 4))
            site.start_node()

    async def main(kv):
        await kv.put("0/0", "")
        await kv.delete("0/0")
        site.set_jitter(0.005)
        writers = [
            site.spawn(lambda kv, protocol=protocol: write(kv, protocol))
            for protocol in ("2pc", "3pc") * 3
        ]
        await asyncio.sleep(1)
        faults = asyncio.create_task(disturb(writers[:4]))
        for _ in range(3):
            file = io.BytesIO()
            with contextlib.suppress(Unavailable):
                await kv.backup(file, final=True)
                break
        await faults
        await asyncio.sleep(10)
        for writer in writers[4:]:
            writer.kill()
        await assert_frozen(kv)
        return file, {item.key.decode(): item.value async for item in kv.scan()}

    file, stored = site.run(main)
    assert verify_backup(io.BytesIO(file.getvalue()), "test").header.freeze_epoch
    assert values_in(file) == stored
    saved = {int(key.partition("/")[0]) for key in stored}
    assert set(stored) == {f"{number}/{part}" for number in saved for part in range(3)}
    assert acknowledged
    assert rejected
    assert acknowledged <= saved
    assert not rejected & saved


def test_cancelled_backup_leaves_a_complete_file_or_no_freeze():
    async def main(kv):
        steps = 0
        while True:
            steps += 1
            file = io.BytesIO()
            saving = asyncio.create_task(kv.backup(file, final=True))
            await asyncio.sleep(steps * 0.004)
            saving.cancel()
            await asyncio.wait([saving])
            try:
                verify_backup(io.BytesIO(file.getvalue()), "test")
            except BackupError:
                await kv.put_many(dict.fromkeys(KEYS, ""))
            else:
                await assert_frozen(kv)
                return steps

    assert Site(1, partitions=3, nodes=3).run(main) > 10


def test_failed_backup_keeps_the_freeze_of_an_earlier_one():
    async def main(kv):
        await kv.put("key", "")
        await kv.backup(io.BytesIO(), final=True)
        with pytest.raises(OSError, match="full"):
            await kv.backup(io.BytesIO(), final=True, progress=fail)
        await assert_frozen(kv)
        assert [await kv.resume_writes(), await kv.resume_writes()] == [True, False]
        with pytest.raises(OSError, match="full"):
            await kv.backup(io.BytesIO(), final=True, progress=fail)
        await kv.put_many(dict.fromkeys(KEYS, ""))

    Site(1, partitions=3).run(main)


def test_resume_during_the_copy_leaves_no_valid_file():
    async def main(kv):
        await kv.put("key", "")
        file = io.BytesIO()
        with pytest.raises(InvalidRequest, match="not final"):
            await kv.backup(file, final=True, progress=lambda *_: kv.resume_writes())
        with pytest.raises(BackupError):
            verify_backup(io.BytesIO(file.getvalue()), "test")

    Site(1, partitions=3).run(main)


@pytest.mark.parametrize("group", [CATALOG_GROUP, 1, 3])
def test_resume_that_reaches_only_one_group_leaves_no_valid_file(group):
    async def main(kv):
        async def resume_group(*_):
            (state,) = await _raise_epoch(kv._caller, [group], 0, 10)
            epoch = state.previous_epoch
            await _raise_epoch(kv._caller, [group], epoch + epoch % 2, 10)

        await kv.put("key", "")
        file = io.BytesIO()
        with pytest.raises(InvalidRequest, match="not final"):
            await kv.backup(file, final=True, progress=resume_group)
        with pytest.raises(BackupError):
            verify_backup(io.BytesIO(file.getvalue()), "test")

    Site(1, partitions=3).run(main)


def test_recipes_fail_immediately_and_a_held_lock_is_lost():
    async def main(kv):
        queue = kv.queue("jobs")
        await queue.put("job")
        held = kv.lock("held", ttl=3)
        await held.acquire()
        await kv.backup(io.BytesIO(), final=True)
        loop = asyncio.get_running_loop()
        started_at = loop.time()

        async def take():
            async with queue.take():
                pass

        for call in (kv.lock("free").acquire, take, lambda: queue.put("late")):
            with pytest.raises(ClusterFrozen):
                await call()
        assert loop.time() - started_at < 1
        await asyncio.sleep(4)
        assert not held.held
        await kv.resume_writes()
        async with kv.lock("held", timeout=5):
            pass

    Site(1, partitions=3).run(main)
