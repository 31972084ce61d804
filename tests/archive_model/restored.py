"""Start a cluster from a restored state, and check what happens to it afterwards."""

import asyncio
import math
import random
import shutil
from contextlib import closing
from dataclasses import replace

from kvorum import LeaseNotFound
from kvorum_server.config.initial_cluster import InitialCluster
from kvorum_server.config.options import Config
from kvorum_server.offline.restore import Restore, restore
from kvorum_server.storage.engine import space_prefix
from kvorum_server.storage.rocksdb import RocksEngine
from tests.archive_model.contents import contents_of, header_of
from tests.archive_model.history import catalog_of, fingerprint, lease_fields, read_partition
from tests.archive_model.site import Site
from tests.archive_model.workload import RECIPE_TTL, TTLS, group_of, stated_lease
from tests.simulator.world.disk import SimulatedDisk
from tests.simulator.world.engine import SimulatedEngine

EXPIRY_SECONDS = 2
"""The time for an election, and for the leader to notice an expiry."""
RENEWAL_SECONDS = 2


def check_restored_cluster(seed, state, directory, partitions, contents, recipes):
    """Restore the archived `state`, with its checked `contents`, into `directory`."""
    site = Site(seed, partitions)
    site.mount(restored_disk(state, directory))

    async def check(kv):
        await kv.count()  # the TTLs start with the election
        await kv.members()
        _check_catalog_and_leases(site, state.file)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(_check_keys(kv, *contents, random.Random(seed)))
            tasks.create_task(_check_recipes(kv, recipes))

    try:
        site.run(check)
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None


def restored_disk(state, directory, partitions=None):
    """Run ``kvorum-server restore``, and return its result as a simulated disk."""
    directory.mkdir()
    file, data = directory / "backup", directory / "data"
    state.file.seek(0)
    file.write_bytes(state.file.read())
    cluster = InitialCluster.parse("n1=n1:7400")
    first = state.sequel().last_revision + 1
    wanted = Restore(
        accepts_loss=True,
        file=file,
        data=data,
        name="n1",
        cluster=cluster,
        token="t",
        replicas=1,
        revision_min=first,
    )
    restore(replace(wanted, partitions=partitions), lambda *_: None)
    disk, engine = SimulatedDisk(random.Random(0)), SimulatedEngine(random.Random(0))
    for path in (data / "log").glob("*.wal"):
        copy = disk.create(path.name, path.stat().st_size)
        copy.write(0, path.read_bytes())
        copy.sync()
        copy.close()
    disk.sync_directory()
    with closing(RocksEngine(data / "state", Config(), read_only=True)) as stored:
        engine.write(dict(stored.scan(space_prefix(1), b"\xff")))
    engine.flush()
    shutil.rmtree(directory)
    return disk, engine


def _check_catalog_and_leases(site, file):
    header, catalog = header_of(file), catalog_of(site.node)
    # These two fields identify the cluster that has the users, which is now a new one.
    for users in (header["users"], catalog["users"]):
        users.ClearField("cluster_id")
        users.ClearField("version")
    for name in header.keys() - {"cluster_id"}:
        found, saved = catalog[name], header[name]
        assert found == saved, f"the restored cluster has wrong {name}: {found} instead of {saved}"
    for group, leases in contents_of(file)[1].items():
        _, found = read_partition(site.node.manager.view(group))
        # The other leases may have expired already. `_check_keys` checks that none is lost early.
        assert set(found) <= set(map(lease_fields, leases.values())), "a restored lease differs"


async def _check_keys(kv, items, leases, chance):
    """Check that each key stays for its remaining time or while it is renewed, and no longer."""
    items = {key: one for key, one in items.items() if not key.startswith(b"\0")}
    stated = {key: stated_lease(key, one[0]) for key, one in items.items()}
    granted = {items[key][-1]: one[1] for key, one in stated.items() if one and one[0] == "granted"}
    renewed = [lease for lease in granted if chance.random() < 0.7]
    loop = asyncio.get_running_loop()
    started = loop.time()
    while (age := loop.time() - started) < TTLS[-2] + 2 * EXPIRY_SECONDS:
        found = {item.key: fingerprint(item) async for item in kv.scan(prefix="")}
        for key, item in items.items():
            ttl = math.inf
            if (lease := leases.get(item[-1])) and lease.lease not in renewed:
                ttl = (lease.remaining_ms or lease.ttl_ms) / 1000
            if age < ttl - EXPIRY_SECONDS:
                assert found.get(key) == item, f"the restored cluster lost {key} after {age:.0f} s"
            elif age > ttl + EXPIRY_SECONDS:
                assert key not in found, f"{key} outlives its TTL in the restored cluster"
        extra = [key for key in found if key not in items and not key.startswith(b"\0")]
        assert not extra, f"the restored cluster has the extra keys {extra}"
        for lease in renewed:
            try:
                assert await kv.keep_alive(lease) == granted[lease], "a lease has another TTL"
            except LeaseNotFound:
                raise AssertionError("a restored lease cannot be renewed") from None
        await asyncio.sleep(RENEWAL_SECONDS)


async def _check_recipes(kv, recipes):
    for mode, number in recipes.counters.items():
        assert await kv.counter(mode, mode=mode).get() == number, f"the {mode} counter differs"
    # The lock and the job of a client of the old cluster become free.
    await asyncio.sleep(RECIPE_TTL + EXPIRY_SECONDS)
    async with kv.lock("lock", timeout=1) as lock:
        assert lock.token > recipes.token, "a fencing token is reused"
    queue, jobs = kv.queue("jobs"), []
    counts = await queue.counts()
    assert counts.paused == recipes.is_paused, "the queue's pause differs"
    groups = [group_of(job) for job in recipes.jobs if group_of(job)]
    assert counts.blocked == len(groups) - len(set(groups)), "the queue's groups differ"
    await queue.resume()
    for _ in range(await queue.size()):
        async with queue.take(timeout=1) as job:
            jobs.append(job.value)
    assert tuple(jobs) == recipes.jobs, "the queue differs"
