"""The followers of a scenario, and the faults that they must survive.

Each fault records an *excuse*: the times that a restore may reject because of it.
"""

import asyncio
import math
from bisect import bisect_left
from collections import Counter
from contextlib import nullcontext, suppress
from dataclasses import dataclass

from kvorum import Compacted, KvorumError, WrongCluster
from kvorum._archive.errors import InvalidArchive
from kvorum._archive.lookup import NotCovered
from kvorum._archive.objects import show_nothing
from kvorum._archive.segment_file import SegmentReader
from kvorum._archive.store import Damaged, DirectoryStore, StoreFailed
from kvorum_cli.archiver.archiver import Archiver
from kvorum_cli.archiver.options import Options
from tests.archive_model.evidence import Evidence, Save
from tests.archive_model.workload import SPREAD_SECONDS
from tests.simulator.world.scheduler import SECOND

CLOCK_ERRORS = (0.7, 1.5, 1.5, 5, 5, 15, 30, 90, 3600, 7 * 86_400)
DAMAGE_ERRORS = (Damaged, NotCovered, InvalidArchive)


@dataclass(frozen=True)
class Excuse:
    """A restore may raise one of `errors` between the saves around `start_us` and `end_us`."""

    start_us: float
    end_us: float
    errors: tuple


class UnreliableStore(DirectoryStore):
    """A directory that records when each object was created."""

    def __init__(self, root, site, chance, forbids_deletes):
        super().__init__(root, create=True)
        self._site = site
        self._chance = chance
        self._forbids_deletes = forbids_deletes
        self.failure_rate = 0
        self.created = {}
        self._saves = {}

    def times(self, folder):
        return sorted(at for name, at in self.created.items() if f"/{folder}/" in name)

    def saves(self):
        return sorted(self._saves.values(), key=lambda save: save.created_us)

    def exists(self, name):
        self._throttle()
        return super().exists(name)

    def open(self, name):
        # Segments are read ahead in threads, so this must not draw a random number.
        if self.failure_rate == 1:
            raise StoreFailed(self.location, "SlowDown")
        return super().open(name)

    def create(self, name, file):
        self._throttle()
        if is_created := super().create(name, file):
            self.created[name] = self._site.now_us
            if "/segments/" in name:
                file.seek(0)
                header = SegmentReader(file, name).header
                self._saves[name] = Save(
                    self._site.now_us,
                    header.time_us,
                    asyncio.get_running_loop(),
                    is_idle=all(bounds.floor == bounds.through for bounds in header.groups),
                    follows_gap=header.since_us == header.time_us,
                )
        self._throttle()  # the response is lost
        return is_created

    def delete(self, name):
        self._throttle()
        if self._forbids_deletes:
            raise StoreFailed(self.location, "AccessDenied")
        super().delete(name)

    def _throttle(self):
        if self._chance.random() < self.failure_rate:
            raise StoreFailed(self.location, "SlowDown")


async def _restarted(kv):
    """Close `kv`, and return a new client after the delay of a service manager."""
    await kv.close()
    await asyncio.sleep(1)
    return await kv.successor()


class Followers:
    """The processes that run ``kvorum backup follow``."""

    def __init__(self, site, store, keep, interval, note):
        self._site = site
        self._store = store
        self._note = note
        self._options = Options(
            keep,
            interval,
            lambda event, text: note(f"follow: {event}: {text}"),
            lambda _: nullcontext(show_nothing),
        )
        self.running = []

    def start(self):
        stop = asyncio.Event()

        async def follow(kv):
            follower, kv = await self._connect(kv)
            running = asyncio.create_task(follower.run())
            waiting = asyncio.create_task(stop.wait())
            await asyncio.wait((running, waiting), return_when=asyncio.FIRST_COMPLETED)
            running.cancel()
            waiting.cancel()
            try:
                with suppress(asyncio.CancelledError):
                    await running
            except WrongCluster:
                self._note("follow: exits, because the node has returned to a disk snapshot")
                await follow(await _restarted(kv))
            else:
                await follower.finish()

        self.running.append((self._site.spawn(follow), stop))

    async def save_once(self):
        """Run a further follower that receives SIGTERM immediately, and so saves an idle time."""

        async def save(kv):
            follower, _ = await self._connect(kv)
            await follower.finish()

        process = self._site.spawn(save)
        while not process.has_ended:
            await asyncio.sleep(0.1)

    async def _connect(self, kv):
        """Return a follower and its client."""
        while True:
            try:
                return await Archiver.connect(kv, self._store, self._options), kv
            except KvorumError:
                kv = await _restarted(kv)

    def kill(self):
        """Send SIGKILL to the oldest follower."""
        process, _ = self.running.pop(0)
        process.kill()

    async def terminate(self):
        """Send SIGTERM to the oldest follower, and wait until it exits."""
        process, stop = self.running.pop(0)
        process.loop.call_soon(stop.set)
        while not process.has_ended:
            await asyncio.sleep(0.1)


class Faults:
    """Injects faults. `workload` pauses while the node is down."""

    def __init__(self, site, history, workload, store, followers, chance, note):
        self._site = site
        self._history = history
        self._workload = workload
        self._store = store
        self._followers = followers
        self._chance = chance
        self._note = note
        self._excuses = []
        self._damages = []
        self._compactions = []
        self._restart_us = math.inf
        self.was_leader_clock_set = False
        self.counts = Counter()
        self.save_times = []
        """The exact times of some saves. A restore treats each like the latest state."""

    async def disturb_followers(self, rounds):
        chance, followers = self._chance, self._followers
        for _ in range(rounds):
            await asyncio.sleep(chance.uniform(0, 40))
            action = chance.choice(("kill", "terminate", "add a second one"))
            self._begin(f"follower: {action}")
            if action == "add a second one":
                followers.start()
                await asyncio.sleep(chance.uniform(0, 30))
                followers.kill()
                continue
            if action == "kill":
                followers.kill()
            else:
                await followers.terminate()
            await asyncio.sleep(chance.choice((0, 5, 40)))
            self._note("follower: start")
            followers.start()

    async def disturb_others(self, rounds):
        faults = [
            *(self._restart_node, self._return_to_snapshot, self._set_clock, self._set_clock),
            *(self._compact, self._throttle, self._damage, self._restart_idle_node),
        ]
        # Few kinds of faults per seed make their rare combinations more frequent.
        faults = self._chance.sample(faults, self._chance.choice((1, 2, 3, len(faults))))
        for _ in range(rounds):
            await asyncio.sleep(self._chance.choice((0, 5, 20, 40)) * self._chance.random())
            await self._chance.choice(faults)()

    def restart_after_damage(self):
        """Restart the follower if an object is damaged. Call this after the last fault."""
        if self._damages:
            self._restart_us = self._begin("follower: restart after damage")
            self._followers.kill()
            self._followers.start()

    def _begin(self, name, details=""):
        self.counts[f"fault: {name}"] += 1
        self._note(f"{name} {details}")
        return self._site.now_us

    async def _restart_node(self, snapshot=None):
        async with self._workload.turn:
            await self._kill_and_start_node(snapshot)

    async def _restart_idle_node(self):
        """Set the log time back: without leases, a partition stores it only rarely."""
        async with self._workload.turn:
            self._begin("idle period without leases")
            await self._workload.end_leases()
            await asyncio.sleep(self._chance.uniform(10, 80))
            await self._followers.save_once()
            await self._kill_and_start_node()
            await self._workload.put_with_ttl()
            written_us = self._site.now_us
            await asyncio.sleep(SPREAD_SECONDS)
            await self._followers.save_once()
            shown = (save.shown_us for save in self._store.saves() if save.created_us > written_us)
            self.save_times += [at for at in shown if written_us < at <= self._site.now_us]

    async def _kill_and_start_node(self, snapshot=None):
        start_us = self._begin("node killed")
        self._site.kill_node()
        await asyncio.sleep(self._chance.choice((0.5, 3, 25)))
        if snapshot:
            disk, states, self._workload.recipes = snapshot
            self._history.return_to(states)
            self._site.mount(disk)
            self._site.kv = await _restarted(self._site.kv)
        self._site.start_node()
        await self._site.kv.count()
        self._history.add_outage(start_us)
        if self.counts["fault: compaction"]:  # the follower cannot rule out a disk snapshot
            self._excuses.append(Excuse(start_us, self._site.now_us, (NotCovered,)))

    async def _return_to_snapshot(self):
        async with self._workload.turn:
            start_us = self._begin("disk snapshot")
            snapshot = self._site.snapshot(), self._history.snapshot(), self._workload.recipes
        await asyncio.sleep(self._chance.uniform(0, 20))
        if self._chance.random() < 0.3:
            await self._compact()
        await self._restart_node(snapshot)
        self._note("returned to the snapshot")
        self._history.add_snapshot(start_us)
        self._excuses.append(Excuse(start_us, self._site.now_us, (NotCovered,)))
        if self._chance.random() < 0.5:
            await asyncio.sleep(self._chance.uniform(0, 20))
            await self._compact()

    async def _set_clock(self):
        chance, site = self._chance, self._site
        error = chance.choice(CLOCK_ERRORS) * chance.choice((-1, 1))
        machine = chance.choice(("leader", "leader", "follower", "both", "both"))
        start_us = self._begin(f"wrong clock of {machine}", f"{error} s")
        for seconds, duration in ((error, chance.choice((1, 5, 30))), (0, 0)):
            if machine != "follower":
                site.set_leader_error(seconds)
                self._history.set_clock(int(seconds * SECOND))
            if machine != "leader":
                site.follower_error = seconds
            await asyncio.sleep(duration)
        self._note("the clock is corrected")
        self._excuses.append(Excuse(start_us, site.now_us, (NotCovered, InvalidArchive)))
        if machine != "follower":
            self.was_leader_clock_set = True

    async def _compact(self):
        start_us = self._begin("compaction")
        self._compactions.append(start_us)
        for group in self._site.groups:
            revision = await self._site.kv.current_revision(group=group)
            with suppress(Compacted):
                await self._site.kv.compact(revision, group=group)
        self._excuses.append(Excuse(start_us, self._site.now_us, (NotCovered,)))

    async def _throttle(self):
        self._begin("throttling")
        delay, self._site.store_delay = self._site.store_delay, self._chance.choice((0.1, 2))
        self._store.failure_rate = self._chance.choice((0.2, 1))
        await asyncio.sleep(self._chance.uniform(5, 60))
        self._site.store_delay, self._store.failure_rate = delay, 0
        self._note("throttling ends")

    async def _damage(self):
        root = self._store._root
        names = [name for name in self._store.created if "/" in name and (root / name).exists()]
        if not names:
            return
        name = self._chance.choice(names[-self._chance.choice((1, 5, 1000)) :])
        path, kind = root / name, self._chance.choice(("deleted", "truncated", "modified"))
        self._begin(f"object {kind}", name)
        self._damages.append((self._store.created[name], self._site.now_us))
        data = bytearray(path.read_bytes())
        if kind == "deleted" or not data:
            path.unlink()
            return
        position = self._chance.randrange(len(data))
        data[position] ^= 1
        path.write_bytes(data if kind == "modified" else data[:position])

    @property
    def has_damage(self):
        return bool(self._damages)

    def evidence(self):
        lost = {created_us for created_us, _ in self._damages}
        saves = [save for save in self._store.saves() if save.created_us not in lost]
        damages = [at for times in self._damages for at in times]
        return Evidence(self._history, saves, self._compactions, damages)

    def excuses(self, error, time_us):
        """Return whether a fault explains that a restore of `time_us` has raised `error`."""
        if self._damages and self.was_leader_clock_set:
            # A damaged segment of another run could have any time, also that of a gap.
            if isinstance(error, InvalidArchive):
                return True
            if isinstance(error, Damaged) and self.excuses(NotCovered(""), time_us):
                return True
        if isinstance(error, NotCovered) and self.evidence().may_undo_a_step(time_us):
            return True
        if isinstance(error, InvalidArchive) and self.evidence().may_have_shown(time_us):
            return True
        saves = self._store.saves()
        bases = self._store.times("bases")
        excuses = list(self._excuses)
        for created_us, damaged_us in self._damages:
            # The damage affects the chain until the next base, which a restart must save.
            end_us = min([self._restart_us, *(at for at in bases if at > damaged_us)])
            excuses.append(Excuse(created_us, end_us, DAMAGE_ERRORS))
        return any(
            isinstance(error, one.errors) and _covers(one, saves, time_us) for one in excuses
        )


def _covers(excuse, saves, time_us):
    # A save holds the state of a time between the previous save and its own.
    times = [save.created_us for save in saves]
    before = bisect_left(times, excuse.start_us) - 2
    after = bisect_left(times, excuse.end_us) + 1
    # A step that finds a gap stores two segments: the preceding idle step, and then its own.
    if after < len(saves) and saves[after - 1].is_idle and saves[after].follows_gap:
        after += 1
    start_us = times[before] if before >= 0 else -math.inf
    end_us = times[after] if after < len(times) else math.inf
    return start_us <= time_us <= end_us
