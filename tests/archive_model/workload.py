"""An application that uses every kind of key and recipe.

A value states the lease that its key must have, so that a check needs nothing from the server:
``ttl 30 ...`` is a key with its own TTL, and ``granted 30 ...`` is a key with a granted lease. The
key ``rate/30`` has its own TTL too.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import count

from kvorum import LeaseNotFound
from kvorum_server.auth.accounts import CAPABILITIES
from tests.simulator.world.client_links import USER

ACCOUNTS = [f"account/{number}" for number in range(6)]
BALANCE = 100
TTLS = (3, 8, 20, 30 * 86_400)
RECIPE_TTL = 5
SPREAD_SECONDS = 0.5
"""The time in which all partitions apply an acknowledged transaction."""
COUNTER_MODES = ("atomic", "optimistic", "pessimistic", "striped")


@dataclass(frozen=True)
class Recipes:
    """The results of all acknowledged recipe calls."""

    counters: dict = field(default_factory=lambda: dict.fromkeys(COUNTER_MODES, 0))
    jobs: tuple = ()
    is_paused: bool = False
    token: int = 0


def group_of(job):
    """Return the group of the job with the value `job`, or None."""
    return (None, b"one", b"two")[int(job.split()[1]) % 3]


def stated_lease(key, value):
    """Return the kind and the seconds of the lease that an item states, or None."""
    if key.startswith(b"rate/"):
        return "ttl", int(key.removeprefix(b"rate/"))
    kind, _, rest = value.partition(b" ")
    return (kind.decode(), int(rest.split()[0])) if kind in (b"ttl", b"granted") else None


class Administrator:
    """Changes the users, roles, revoked certificates and limits."""

    def __init__(self, chance):
        self._chance = chance
        self._numbers = count(1)

    async def prepare(self, kv):
        """Usually enable auth, so that leases have an owner."""
        if self._chance.random() < 0.75:
            await kv.add_role("all")
            await kv.grant("all", everything=True, read=True, write=True, capabilities=CAPABILITIES)
            await kv.add_user(USER.name, roles=["all"])
            await kv.enable_auth()

    async def act_sometimes(self, kv):
        if self._chance.random() < 0.15:
            actions = self._toggle_user, self._add_role, self.revoke_certificate, self._raise_limit
            await self._chance.choice(actions)(kv)

    async def revoke_certificate(self, kv):
        await kv.revoke_certificate(f"{next(self._numbers):04x}")

    async def _toggle_user(self, kv):
        name = f"user{self._chance.randrange(3)}"
        if any(user.name == name for user in (await kv.accounts()).users):
            await kv.remove_user(name, keep_keys=False)
        else:
            await kv.add_user(name, reuse_name=True)

    async def _add_role(self, kv):
        name = f"role{next(self._numbers)}"
        await kv.add_role(name)
        await kv.grant(name, prefix=name, read=True)

    async def _raise_limit(self, kv):
        name = self._chance.choice(("leases_max", "sessions_max"))
        await kv.raise_limits({name: 1_000_000 + next(self._numbers)})


class Workload:
    """Runs one operation at a time. A fault that stops the node first acquires `turn`."""

    def __init__(self, site, history, chance, administrator):
        self._site = site
        self._history = history
        self._chance = chance
        self._administrator = administrator
        self._numbers = count()
        self._granted = {}
        self._sizes = (3000, 70_000) if chance.random() < 0.9 else (900_000,)
        self.turn = asyncio.Lock()
        self.recipes = Recipes()
        self.has_renewed_ttl = False
        self.pauses = []
        """The true times between two operations, each with the `recipes` at that time."""

    @property
    def _kv(self):
        return self._site.kv  # a return to a disk snapshot replaces the client

    async def prepare(self):
        await self._administrator.prepare(self._kv)
        async with self._kv.transaction() as transaction:
            for account in ACCOUNTS:
                transaction.put(account, str(BALANCE))
        await asyncio.sleep(SPREAD_SECONDS)

    async def run(self):
        """Run operations until the task is cancelled."""
        chance = self._chance
        operations = [
            *(self._put, self._put_large, self._delete, self._delete_range, self._transfer),
            *(self.put_with_ttl, self._increment, self._grant, self._attach, self._keep_alive),
            *(self._revoke, self._count, self._add_job, self._take_job, self._hold_lock),
        ]
        weights = [chance.choice((0.2, 1, 4)) for _ in operations]
        if chance.random() < 0.25:  # this makes the remaining times in an archive uncertain
            operations.append(self._renew_ttl)
            weights.append(1)
        pause_mean = chance.choice((0.3, 1, 3))
        while True:
            async with self.turn:
                await chance.choices(operations, weights)[0]()
                await self._administrator.act_sometimes(self._kv)
                await asyncio.sleep(0.05)
                self.pauses.append((self._site.now_us, self.recipes))
                await asyncio.sleep(0.05)
            is_idle = chance.random() < 0.02
            await asyncio.sleep(30 if is_idle else chance.expovariate(1 / pause_mean))

    async def end_leases(self):
        """Remove all TTLs and granted leases. The caller holds `turn`."""
        for folder in ("session/", "rate/"):
            await self._kv.delete_range(prefix=folder)
        while self._granted:
            with suppress(LeaseNotFound):
                await self._kv.revoke_lease(self._granted.popitem()[0])

    def _key(self, folder=None):
        folder = folder or self._chance.choice(("config", "config", "session", "worker"))
        return f"{folder}/{self._chance.randrange(6)}"

    async def _put(self):
        await self._kv.put(self._key(), f"permanent {next(self._numbers)}")

    async def _put_large(self):
        size = self._chance.choice(self._sizes)
        await self._kv.put(self._key("config"), b"large " + self._chance.randbytes(size))

    async def _delete(self):
        await self._kv.delete(self._key())

    async def _delete_range(self):
        await self._kv.delete_range(prefix=self._key()[:-1])

    async def _transfer(self):
        source, target = self._chance.sample(ACCOUNTS, 2)
        async with self._kv.transaction(protocol=self._chance.choice(("2pc", "3pc"))) as tx:
            for account, amount in ((source, -1), (target, 1)):
                tx.put(account, str(int((await tx.get(account)).value) + amount))
        await asyncio.sleep(SPREAD_SECONDS)

    async def put_with_ttl(self):
        ttl = self._chance.choice(TTLS)
        await self._kv.put(self._key("session"), f"ttl {ttl} {next(self._numbers)}", ttl=ttl)

    async def _renew_ttl(self):
        item = await self._kv.get(self._key("session"))
        if item and item.lease:
            with suppress(LeaseNotFound):
                await self._kv.keep_alive(item.lease)
                self._history.add_renewal(item.lease)
                self.has_renewed_ttl = True

    async def _increment(self):
        ttl = self._chance.choice(TTLS)
        await self._kv.increment(f"rate/{ttl}", ttl=ttl)

    async def _grant(self):
        ttl = self._chance.choice(TTLS[1:])
        self._granted[await self._kv.grant_lease(ttl)] = ttl
        await self._attach()

    async def _with_lease(self, call):
        if self._granted:
            lease = self._chance.choice(list(self._granted))
            try:
                await call(lease)
            except LeaseNotFound:
                del self._granted[lease]

    async def _attach(self):
        async def put(lease):
            value = f"granted {self._granted[lease]} {next(self._numbers)}"
            await self._kv.put(self._key("worker"), value, lease=lease)

        await self._with_lease(put)

    async def _keep_alive(self):
        await self._with_lease(self._kv.keep_alive)

    async def _revoke(self):
        await self._with_lease(self._kv.revoke_lease)

    async def _count(self):
        mode = self._chance.choice(COUNTER_MODES)
        await self._kv.counter(mode, mode=mode).add()
        counters = self.recipes.counters
        self.recipes = replace(self.recipes, counters={**counters, mode: counters[mode] + 1})

    async def _add_job(self):
        job = b"job %d" % next(self._numbers)
        await self._kv.queue("jobs").put(job, group=group_of(job), key=job)
        self.recipes = replace(self.recipes, jobs=(*self.recipes.jobs, job))
        if len(self.recipes.jobs) % 3 == 0:
            await self._kv.queue("jobs").pause()
            self.recipes = replace(self.recipes, is_paused=True)

    async def _take_job(self):
        if self.recipes.is_paused:
            await self._kv.queue("jobs").resume()
            self.recipes = replace(self.recipes, is_paused=False)
        if self.recipes.jobs:
            async with self._kv.queue("jobs", ttl=RECIPE_TTL).take() as job:
                taken = job.value
                await self._work()
            jobs = tuple(one for one in self.recipes.jobs if one != taken)
            self.recipes = replace(self.recipes, jobs=jobs)

    async def _hold_lock(self):
        async with self._kv.lock("lock", ttl=RECIPE_TTL) as lock:
            self.recipes = replace(self.recipes, token=lock.token)
            await self._work()

    async def _work(self):
        await asyncio.sleep(0.05)
        self.pauses.append((self._site.now_us, self.recipes))
        await asyncio.sleep(self._chance.uniform(0.05, 2))
