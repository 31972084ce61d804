"""Run one seed: archive a workload under faults, and check its restores and reverts."""

import asyncio
import math
import random
import re
import tempfile
from collections import Counter
from pathlib import Path
from warnings import catch_warnings

from kvorum._archive.errors import ArchiveError, InvalidArchive
from kvorum._archive.inspection import inspect_archive
from kvorum._archive.lookup import NotCovered, open_archives
from kvorum._archive.objects import show_nothing
from kvorum._archive.state import archived_state
from kvorum._archive.store import Damaged
from kvorum_proto.text.times import from_microseconds, to_microseconds
from tests.archive_model.contents import contents_of, header_of
from tests.archive_model.faults import Faults, Followers, UnreliableStore
from tests.archive_model.history import (
    COMMIT_US,
    History,
    catalog_of,
    lease_fields,
    merged,
    split_into_parts,
)
from tests.archive_model.restored import check_restored_cluster
from tests.archive_model.site import Site, seconds_text
from tests.archive_model.transfers import Transfers
from tests.archive_model.workload import (
    RECIPE_TTL,
    SPREAD_SECONDS,
    Administrator,
    Workload,
    stated_lease,
)
from tests.simulator.world.scheduler import MILLISECOND, SECOND

TIMES = 40
SETTLE_SECONDS = 25
RETENTIONS = 4
"""A run with a short retention lasts at least this many times as long, so that bases expire."""
CAUSES = {NotCovered: "not covered", Damaged: "damaged", InvalidArchive: "ambiguous"}


def check_seed(seed):
    """Raise an exception if the seed finds a violation. Otherwise, count what it has checked."""
    return check_scenario(Scenario, seed) + check_scenario(Transfers, seed)


def check_scenario(kind, seed):
    with tempfile.TemporaryDirectory(prefix="kvorum-archive-model-") as directory:
        scenario = kind(seed, Path(directory))
        try:
            return scenario.check()
        except Exception as error:
            error.add_note("\n".join([f"seed {seed}:", *scenario.lines]))
            raise


class Scenario:
    """A cluster, its archive in `directory`, and the model of both."""

    def __init__(self, seed, directory, name=b"production"):
        self._seed = seed
        self._directory = directory
        self._root = directory / "archive"
        self._chance = chance = random.Random(seed)
        self._keep = chance.choice((None, None, 40, 100))
        self._interval = chance.choice((1, 3, 10))
        self._site = site = Site(seed, chance.choice((1, 2, 4)), name)
        self._location = str(self._root / site.cluster_id)
        self._history = History(site)
        self._store = UnreliableStore(self._root, site, self._fork(), chance.random() < 0.25)
        self._followers = Followers(site, self._store, self._keep, self._interval, self._note)
        self._administrator = Administrator(random.Random(f"{seed} administrator"))
        self._counts = Counter()
        self.lines = [
            f"{len(site.groups)} partitions, --keep {self._keep} --interval {self._interval}"
        ]

    def _fork(self):
        return random.Random(self._chance.random())

    def _note(self, text):
        self.lines.append(f"{seconds_text(self._site.now_us):>10} {text}")

    def check(self):
        has_neighbor = self._chance.random() < 0.15
        if has_neighbor:
            staging = Scenario(self._seed + 1, self._directory, b"staging")
            staging._site.run(staging._archive_without_faults)
        self._site.run(self._archive_and_revert)
        self._check_archive()
        self._check_latest()
        if has_neighbor:
            self._check_choice_of_cluster(staging._start_us + 30 * SECOND)
        self._check_restored_cluster()
        return self._counts + self._faults.counts

    # --- The run ---

    async def _start(self):
        self._workload = Workload(self._site, self._history, self._fork(), self._administrator)
        await self._workload.prepare()
        self._followers.start()
        while not self._store.times("segments"):
            await asyncio.sleep(0.1)
        self._start_us = self._site.now_us
        return asyncio.create_task(self._workload.run())

    async def _stop(self, work):
        async with self._workload.turn:
            if work.done():
                work.result()
            work.cancel()
        self._end_us = self._site.now_us
        await self._followers.terminate()

    async def _archive_without_faults(self, _kv):
        work = await self._start()
        await asyncio.sleep(60)
        await self._stop(work)

    async def _archive_and_revert(self, _kv):
        work = await self._start()
        self._faults = Faults(
            *(self._site, self._history, self._workload, self._store, self._followers),
            *(self._fork(), self._note),
        )
        await asyncio.gather(
            self._faults.disturb_followers(self._chance.randrange(4)),
            self._faults.disturb_others(self._chance.randrange(7)),
        )
        self._faults.restart_after_damage()
        await asyncio.sleep(SETTLE_SECONDS)
        await self._check_idle_revocation()
        if self._keep:
            await self._outlast_retention()
        await asyncio.sleep(SETTLE_SECONDS / 2)  # the latest state needs leases again
        await self._stop(work)
        times = self._times()
        retained = [time_us for time_us in times if time_us >= self._kept_us]
        for candidates in (times, retained or times):
            await self._check_revert(self._chance.choice(candidates))

    async def _outlast_retention(self):
        """Check the times of the faults while they are retained, and then let them expire."""
        async with self._workload.turn:
            self._end_us = self._site.now_us
            await self._followers.save_once()
            self._check_archive()
        while self._site.now_us < self._start_us + RETENTIONS * self._keep * SECOND:
            await asyncio.sleep(self._keep / 3)
            # A base that expires too early is missed only until its times have expired too.
            if self._start_us <= self._kept_us <= self._store.saves()[-1].shown_us:
                self._inspect()
                self._check_time(self._kept_us)

    @property
    def _kept_us(self):
        """The start of the retention period."""
        return self._site.now_us - (self._keep or 30 * 86_400) * SECOND

    def _times(self):
        """Return random times. Most are close to a change or to a clock error."""
        chance, start_us, end_us = self._chance, self._start_us, self._end_us
        changes = [at for at in self._history.change_times() if start_us < at < end_us]
        times = [chance.randrange(start_us, end_us) for _ in range(TIMES // 2)]
        for changed_us in chance.sample(changes, min(len(changes), TIMES // 2)):
            distance_us = chance.choice((0, chance.randrange(3 * MILLISECOND), 100 * MILLISECOND))
            times.append(max(start_us, changed_us - distance_us))
        doubtful = [at for at in self._history.times_near_clock_errors() if start_us < at < end_us]
        return sorted(times + chance.sample(doubtful, min(len(doubtful), TIMES // 2)))

    # --- The checks ---

    def _inspect(self):
        self._report = inspect_archive(*open_archives(self._location), show_nothing)
        for start_us, end_us in self._report.periods:
            self.lines.append(f"restorable: {seconds_text(start_us)} to {seconds_text(end_us)}")
        assert self._faults.has_damage or not self._report.problems, self._report.problems

    def _check_archive(self):
        self._inspect()
        oldest_us = max(self._start_us, self._kept_us)
        for time_us in (oldest_us, *self._times(), *self._faults.save_times):
            self._check_time(time_us)

    async def _check_idle_revocation(self):
        """Check that a running follower saves a revocation although no key changes."""
        save_seconds = 2 * self._interval + 1  # a change is restorable after two saves
        async with self._workload.turn:
            await self._workload.end_leases()
            await asyncio.sleep(RECIPE_TTL + save_seconds)
            self._note("revocation in an idle cluster")
            await self._administrator.revoke_certificate(self._site.kv)
            await asyncio.sleep(save_seconds)
            with archived_state(self._location, None, lambda _: None) as state:
                is_saved = header_of(state.file) == catalog_of(self._site.node)
            assert is_saved, "the revocation in an idle cluster is not saved"

    def _check_time(self, time_us):
        try:
            self._check_restore(self._location, time_us, self._instants(time_us))
        except ArchiveError as error:
            self._check_rejection(error, time_us)
            for run in re.findall(r"\S+/run-\d+(?= or | as )", str(error)):
                self._check_run(run, time_us)
        else:
            self._counts["restores: correct"] += 1

    def _check_run(self, location, time_us):
        """Check a run that a restore has offered for an ambiguous time."""
        instants = self._instants(time_us) + self._history.instants_showing(time_us)
        try:
            self._check_restore(location, time_us, self._history.with_snapshots(instants))
        except ArchiveError:
            assert self._faults.has_damage, f"{location} is offered, but rejected"

    def _check_latest(self):
        try:
            with archived_state(self._location, None, lambda _: None) as state:
                time_us = to_microseconds(state.time)
        except ArchiveError as error:
            self._check_rejection(error, self._end_us)
            return
        self._check_restore(self._location, None, [time_us])

    def _check_choice_of_cluster(self, time_us):
        """Check that the neighbor does not restore a time at which both clusters were archived."""
        if self._store.saves()[0].shown_us > time_us:
            return
        try:
            self._check_restore(str(self._root), time_us, [])
        except InvalidArchive as error:
            assert self._location in str(error)  # noqa: PT017 - also runs without pytest
            self._counts["restores: rejected, several clusters"] += 1

    def _instants(self, time_us):
        """Return the true times whose state a restore of `time_us` may have."""
        instants = [time_us]
        # While the clock is wrong, the archive has no better time than the one that it shows.
        if self._history.clock_error_at(time_us):
            instants += self._history.instants_showing(time_us)
            instants += self._faults.evidence().under_unseen_correction(time_us)
        else:
            instants += set(self._faults.evidence().indistinguishable_from(time_us)) - {time_us}
        # If a disk snapshot undoes writes before they are archived, no trace of them remains.
        return self._history.with_snapshots(instants)

    def _check_restore(self, location, time_us, instants):
        """Check that the restore of `time_us` has the state of one of the true times `instants`.

        Return its items and its leases, or None if it has warned that it lacks leases.
        """
        warnings = []
        to = time_us and from_microseconds(time_us)
        with archived_state(location, to, warnings.append) as state:
            header = header_of(state.file)
            items, leases = contents_of(state.file)
        what = f"the restore of {seconds_text(time_us) if time_us else 'the latest state'}"
        assert instants, f"{what} has chosen between two clusters"
        parts = split_into_parts(items)
        matching = [
            at
            for at in instants
            if all(found in self._history.states_at(part, at) for part, found in parts.items())
        ]
        assert matching, f"{what} has wrong keys: {self._differences(parts, instants[0])}"
        self._check_header(what, header, matching)
        may_have_full_ttl = False
        for warning in warnings:
            if "the state omits" in warning:
                continue  # the check above shows that these changes were still in flight
            if "keep-alive" in warning and self._workload.has_renewed_ttl:
                may_have_full_ttl = True
            else:
                is_true = "previous full backup" in warning and self._faults.has_damage
                assert is_true, f"{what} warns: {warning}"
        _check_leases(what, items, leases)
        for partition in leases.values():
            for lease in partition.values():
                self._check_lease_fields(what, lease)
        for lease in merged(leases).values():
            if lease.is_private and (lease.remaining_ms or not may_have_full_ttl):
                self._check_remaining_time(what, lease, matching)
        return merged(items), merged(leases)

    def _check_header(self, what, header, instants):
        for name, found in sorted(header.items()):
            allowed = [
                catalog.get(name)
                for at in instants
                for catalog in self._history.catalogs_between(*self._header_period(name, at))
            ]
            assert found in allowed, f"{what} has wrong {name}: {found} instead of {allowed[0]}"

    def _header_period(self, name, time_us):
        """Return the true times from which a restore of `time_us` may take the field `name`.

        The users are those of the previous save, and the other fields are those of the next one.
        """
        saves = self._store.saves()
        earlier = [save for save in saves if save.created_us <= time_us]
        later = [save.created_us for save in saves[len(earlier) :]]
        # A save reads the catalog after the previous save was stored, and before it is stored.
        start_us = earlier[-2].created_us if len(earlier) > 1 else 0
        end_us = later[1] if len(later) > 1 else math.inf
        if self._faults.was_leader_clock_set or self._history.has_outage(start_us, time_us):
            return start_us, end_us
        if name == "users":
            # If the previous save has expired or is damaged, only the next base has users.
            shown_us = earlier[-1].shown_us if earlier else 0
            may_lack_save = shown_us < self._kept_us or self._faults.has_damage
            has_base = any(time_us <= at <= end_us for at in self._store.times("bases"))
            last_us = end_us if may_lack_save and has_base else time_us + COMMIT_US
            return shown_us, last_us
        return time_us, end_us

    def _check_lease_fields(self, what, lease):
        known = self._history.leases[lease.lease]
        assert lease_fields(lease) in known, f"{what} has a wrong lease: {lease} instead of {known}"

    def _check_remaining_time(self, what, lease, instants):
        age_us = (lease.ttl_ms - (lease.remaining_ms or lease.ttl_ms)) * MILLISECOND
        evidence, bounds = self._faults.evidence(), []
        for at in instants:
            least, greatest = self._history.lease_ages(lease.lease, at)
            bounds.append((least - evidence.apparent_outage_us(at), greatest))
        # A lease that is overdue has 1 ms left.
        is_right = any(
            (least <= age_us or lease.remaining_ms == 1) and age_us <= greatest
            for least, greatest in bounds
        )
        assert is_right, f"{what} has a lease of the age {age_us} instead of {bounds}: {lease}"

    def _differences(self, parts, time_us):
        differences = {}
        for part, found in parts.items():
            expected = self._history.states_at(part, time_us)[0]
            for key in found.keys() | expected.keys():
                if found.get(key) != expected.get(key):
                    differences[key] = f"{found.get(key)} instead of {expected.get(key)}"
        return dict(sorted(differences.items())[:3])

    def _check_rejection(self, error, time_us):
        what = f"{seconds_text(time_us)} is rejected"
        is_listed = any(start <= time_us <= end for start, end in self._report.periods)
        is_ambiguous = isinstance(error, InvalidArchive)
        assert is_ambiguous or not is_listed, f"{what}, although inspect lists it: {error}"
        may_recur = is_ambiguous and self._faults.was_leader_clock_set
        is_expired = time_us < self._kept_us and (isinstance(error, NotCovered) or may_recur)
        # If the oldest save is dated ahead, its expired predecessors may have had any earlier time.
        may_be_expired = may_recur and any(
            save.created_us < self._kept_us and time_us < save.shown_us
            for save in self._store.saves()
        )
        is_excused = is_expired or may_be_expired or self._faults.excuses(error, time_us)
        assert is_excused, f"{what} needlessly: {error}"
        cause = next(name for kind, name in CAUSES.items() if isinstance(error, kind))
        self._counts[f"restores: rejected, {cause}"] += 1

    async def _check_revert(self, time_us):
        """Check that a revert returns the permanent keys to the state that a restore has."""
        to = from_microseconds(time_us)
        try:
            with archived_state(self._location, to, lambda _: None) as state:
                groups, _ = contents_of(state.file)
        except ArchiveError:
            groups = None
        before = self._history.current()
        try:
            with catch_warnings(action="ignore"):  # the restore's warnings are checked below
                await self._site.kv.revert(
                    everything=True, from_backup=self._location, to=to, with_ttl=False
                )
        except ArchiveError:
            assert groups is None, f"only a revert rejects {seconds_text(time_us)}"
            return
        assert groups, f"a restore rejects {seconds_text(time_us)}, but a revert does not"
        self._check_restore(self._location, time_us, self._instants(time_us))
        await asyncio.sleep(SPREAD_SECONDS)
        wanted = merged(groups)
        after = self._history.current()
        for key in wanted.keys() | before.keys():
            # A revert leaves a key to its lease.
            if not key.startswith(b"\0") and not (wanted.get(key) or before[key])[-1]:
                values = [one[key][0] if key in one else None for one in (after, wanted)]
                assert values[0] == values[1], f"the revert to {seconds_text(time_us)} missed {key}"
        self._counts["reverts: correct"] += 1

    def _check_restored_cluster(self):
        def is_certain(time_us):
            return self._instants(time_us) == [time_us] and self._kept_us <= time_us <= self._end_us

        pauses = [one for one in self._workload.pauses if is_certain(one[0])]
        for time_us, recipes in self._chance.sample(pauses, min(len(pauses), 5)):
            try:
                contents = self._check_restore(self._location, time_us, [time_us])
            except ArchiveError as error:
                self._check_rejection(error, time_us)
                continue
            if contents is None:
                continue
            self.lines.append(f"starting a cluster from {seconds_text(time_us)}")
            with archived_state(self._location, from_microseconds(time_us), len) as state:
                directory, partitions = self._directory / "new", len(self._site.groups)
                check_restored_cluster(self._seed, state, directory, partitions, contents, recipes)
            self._counts["restored clusters: correct"] += 1
            return


def _check_leases(what, items, leases):
    for group, keys in items.items():
        for key, (value, *_, lease) in keys.items():
            if stated := stated_lease(key, value):
                kind, seconds = stated
                expected = lease, seconds * 1000, False, kind == "ttl"
                for one in leases if kind == "granted" else [group]:
                    found = leases[one].get(lease)
                    assert found and found[:4] == expected, f"{what} gives {key} the lease {found}"  # noqa: PT018
