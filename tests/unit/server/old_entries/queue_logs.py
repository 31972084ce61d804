"""Logs of the feature levels 8 and 9, with the commands whose rules differ between them.

Release 0.9.0 runs this module too (see ``write_recorded``), so it imports only what both have.
"""

from collections.abc import Callable, Iterator
from functools import partial
from random import Random

from kvorum_proto.command_pb2 import FenceList, JobOptions
from kvorum_proto.wire import queue_keys
from kvorum_server.config.options import Config
from kvorum_server.kv.entry_seed import seed_prefix
from tests.unit.server.old_entries.old_logs import ENTRIES, NewPartition, Partition
from tests.unit.server.old_entries.random_commands import KEYS, RandomCommands

SEEDS = 30
QUEUE = queue_keys.STEM + b"mail\x00"
JOB_KINDS = (queue_keys.PAYLOAD, queue_keys.LINE, queue_keys.HELD, queue_keys.FAILED)
COUNTERS = (b"n1", b"n2")


class QueueCommands(RandomCommands):
    """Adds queues, increments in transactions, fences and freezes to the older commands.

    A leader admits some of them only at level 9, but their keys and intents remain if the level of
    the entries falls again.
    """

    level = 8

    def any(self) -> dict:
        makers = [super().any] * 4 + [self._queue_txn] * 3 + [self._prepare, self._finish] * 2
        if self.level >= 9:
            makers += [self._add_jobs, self._claim, self._fenced_put] * 2
            if self.chance(0.02):
                return {"freeze": {"epoch": self.index}}
            if self.chance(0.3):
                return {"freeze": {"epoch": self.index + self.index % 2}}
        return self._random.choice(makers)()

    def _job_key(self, kind: bytes) -> bytes:
        """Return the key of `kind` for a recent job, if there is one."""
        recent = range(max(1, self.revision - 20), self.revision + 1)
        jobs = [queue_keys.digits_of(revision) for revision in recent]
        stored = [job for job in jobs if self._find(QUEUE + queue_keys.PAYLOAD + job).key]
        return QUEUE + kind + self._random.choice(stored or jobs)

    def _queue_write(self) -> dict:
        random = self._random
        if self.chance(0.25):
            key = QUEUE + queue_keys.PAUSED
        else:
            key = self._job_key(random.choice(JOB_KINDS))
        return {random.choice(["put", "delete"]): {"key": key}}

    def _queue_txn(self) -> dict:
        if self.chance(0.3):
            plain_job = [
                {"put": {"key": QUEUE + queue_keys.PAYLOAD, "sequential": True}},
                {
                    "put": {
                        "key": QUEUE + queue_keys.LINE,
                        "sequential": True,
                        "shares_suffix": True,
                    }
                },
            ]
            return {"txn": {"success": plain_job}}
        write = self._queue_write()
        return write if self.chance(0.5) else {"txn": {"success": [write]}}

    def _options(self) -> JobOptions:
        choices = [{}, {"group": b"g"}, {"group": b"g", "key": b"k"}, {"delay_ms": 50}]
        return JobOptions(**self._random.choice(choices))

    def _add_jobs(self) -> dict:
        return {"add_jobs": {"queue": QUEUE, "values": [b"1", b"2"], "options": self._options()}}

    def _claim(self) -> dict:
        return {"claim": {"queue": QUEUE, "lease": 100 + self.index, "ttl_ms": 100}}

    def _fenced_put(self) -> dict:
        key = self._random.choice(KEYS)
        token = max(1, self._find(key).create_revision - self.chance(0.3))
        fences = FenceList(fences=[{"key": key, "token": token}]).SerializeToString()
        return {"put": {"key": b"fenced"}, "fences": fences}

    def _prepare(self) -> dict:
        random = self._random
        part: dict = {"writes": [{"increment": {"key": random.choice(COUNTERS), "by": 1}}]}
        if self.chance(0.3):
            part["writes"].append(self._queue_write())
        elif self.level >= 9 and self.chance(0.5):
            job = {"key": QUEUE + queue_keys.PAYLOAD, "sequential": True, "job": self._options()}
            part = {"writes": [{"put": job}], "shares_appends": True}
        number, deadline = random.randbytes(16), self.stamp + 400
        transaction = {"number": number, "primary": self._group + 1, "not_after": deadline}
        self._transactions.append(transaction)
        return {"prepare": {"transaction": transaction, "part": part}}

    def _finish(self) -> dict:
        if not self._transactions:
            return self._prepare()
        transaction = self._transactions.pop(self._random.randrange(len(self._transactions)))
        return {"finish": {"transaction": transaction, "committed": self.chance(0.8)}}


def queue_log(seed: int, new_partition: NewPartition) -> Partition:
    """Apply a log at level 8, at level 9 or at alternating levels, depending on `seed`."""
    random = Random(seed)
    config = Config(range_keys_max=5, lease_ttl_ms_min=1, transaction_ms_max=500)
    partition = new_partition(config, random.choice([1, 2, 1030]))
    commands = QueueCommands(random, partition.arguments["group"], partition.find)
    levels = [(8,), (9,), (8, 9)][seed % 3]
    for _ in range(ENTRIES):
        if not partition.index or commands.chance(0.2):
            commands.level = random.choice(levels)
        partition.stamp += random.randrange(40)
        commands.index, commands.stamp = partition.index + 1, partition.stamp
        commands.revision = partition.machine.status().revision
        batch = [commands.any() for _ in range(random.randint(1, 5))]
        # Level 8 must ignore the seed of the ids.
        results = partition.apply(commands.level, batch, seed_prefix(1_000_003 * (seed + 1)))
        opened = [one.session_open.session for one in results if one.HasField("session_open")]
        commands.sessions += opened
        if partition.index % (ENTRIES // 2) == 0:
            partition.take_digest()
    return partition


def stored_errors(level: int, new_partition: NewPartition) -> Partition:
    """Store errors that exceed the limits with any text, but not without text."""
    config = Config()
    # These limits are below the minimum of their options.
    object.__setattr__(config, "session_bytes_max", 10)
    object.__setattr__(config, "request_ids_bytes_max", 40)
    partition = new_partition(config)
    (opened,) = partition.apply(level, [{"session_open": {}}])
    failing = {"put": {"key": b"k", "lease": 404}}
    session = {"session": opened.session_open.session}
    partition.apply(level, [failing | session | {"sequence": number} for number in (1, 2)])
    requests = [{"request": {"id": name, "digest": bytes(16)}} for name in (b"1", b"2")]
    partition.apply(level, [failing | request for request in requests])
    partition.take_digest()
    return partition


def _logs() -> Iterator[tuple[str, Callable[[NewPartition], Partition]]]:
    for seed in range(SEEDS):
        yield f"queues with seed {seed}", partial(queue_log, seed)
    for level in (8, 9):
        yield f"stored errors at level {level}", partial(stored_errors, level)


LOGS = dict(_logs())
