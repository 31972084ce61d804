"""Every kind of write that a lock fences, for both clients."""

from contextlib import suppress
from dataclasses import dataclass
from itertools import count

from kvorum import AsyncClient, DeadlineExceeded, LeaseLost, Put
from tests.lock_model.runtimes import resolved
from tests.lock_model.violation import require


def keys_by_partition(operator, name):
    """Return a key in the partition of the lock `name`, and one in another partition, if any."""
    near = f"balance/{{{name}}}"
    keys = (f"balance/{name}/{number}" for number in count())
    if len(operator.partitions()) == 1:
        return near, next(keys)
    partition = operator.partition_of(near).token_first
    return near, next(key for key in keys if operator.partition_of(key).token_first != partition)


async def transaction(kv, key, **options):
    if isinstance(kv, AsyncClient):
        async with kv.transaction(**options) as t:
            t.increment(key)
    else:
        with kv.transaction(**options) as t:
            t.increment(key)


def run_transaction(kv, key, **options):
    async def fill(t):
        t.increment(key)

    function = fill if isinstance(kv, AsyncClient) else lambda t: t.increment(key)
    return kv.run_transaction(function, protocol="3pc", **options)


async def revert(kv, key, **options):
    item = await resolved(kv.get(key))
    await resolved(kv.revert(key, before=item.mod_revision, **options))


def add_one(old):
    return str(int(old) + 1)


METHODS = {
    "put": lambda kv, key, **options: kv.put(key, "1", **options),
    "put_many": lambda kv, key, **options: kv.put_many({key: "1"}, **options),
    "increment": lambda kv, key, **options: kv.increment(key, **options),
    "update": lambda kv, key, **options: kv.update(key, add_one, **options),
    "txn": lambda kv, key, **options: kv.txn(then=[Put(key, "1")], **options),
    "transaction": transaction,
    "run_transaction": run_transaction,
    "counter.add": lambda kv, key, **options: kv.counter(key).add(**options),
    "counter.set": lambda kv, key, **options: kv.counter(key).set(1, **options),
    "optimistic": lambda kv, key, **options: kv.counter(key, mode="optimistic").add(**options),
    "pessimistic": lambda kv, key, **options: kv.counter(key, mode="pessimistic").add(**options),
    "delete": lambda kv, key, **options: kv.delete(key, **options),
    "delete_range": lambda kv, key, **options: kv.delete_range(key, key + "\0", **options),
    "revert": revert,
    "queue.put": lambda kv, key, **options: kv.queue(key).put("job", **options),
    "barrier.open": lambda kv, key, **options: kv.barrier(key).open(**options),
}


@dataclass(frozen=True)
class Write:
    """A write whose effect shows whether it was applied zero, one or more times."""

    method: str
    key: str
    client: int
    """0 for the client of the lock, and 1 for a second client."""

    @classmethod
    def choose(cls, random, keys, *, clients=2):
        return cls(random.choice(list(METHODS)), random.choice(keys), random.randrange(clients))

    async def run(self, clients, **options):
        await resolved(METHODS[self.method](clients[self.client], self.key, **options))

    def prepare(self, operator):
        """Return the value of `count` before the write."""
        if self.method == "queue.put":
            return self.count(operator)
        if self.method == "barrier.open":
            operator.barrier(self.key).close()
        if self.method == "revert":
            operator.put(self.key, "1")
        operator.put(self.key, "0")
        return 0

    def count(self, operator):
        if self.method == "queue.put":
            return operator.queue(self.key).size()
        if self.method == "barrier.open":
            with suppress(DeadlineExceeded):
                operator.barrier(self.key).wait(timeout=0)
                return 1
            return 0
        item = operator.get(self.key)
        return 1 if item is None else int(item.value)

    def check_effect(self, operator, before, error):
        applied = self.count(operator) - before
        require(error is None or not applied, "a rejected write is applied")
        require(error is not None or applied == 1, "an acknowledged write is not applied once")


def check_unmarked(error, rejections):
    """Check the result of a write without `holding`. `rejections` has the allowed booleans."""
    if error is None:
        require(False in rejections, "an unmarked write of a lost block succeeds")
    else:
        is_allowed = True in rejections and isinstance(error, LeaseLost)
        require(is_allowed, f"an unmarked write fails with {type(error).__name__}")
        require("unfenced" in str(error), "a rejected write does not name unfenced()")
