"""Reads the state of the queues for one scrape of the metrics.

A node reports the queues of the partitions that it leads, so each queue is reported once, from
current data and without a request to another node. The node finds the names in its own replicas,
with one seek each. It reports the queues that the scraper may read, or all queues to a user in the
option ``queue_metrics_users``.
"""

import asyncio
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import islice

from kvorum import KvorumError, QueueInfo
from kvorum_proto.wire.queue_keys import STEM
from kvorum_server.api.backend.backend import Backend, NodeParts
from kvorum_server.api.backend.backends import Backends
from kvorum_server.api.backend.sdk import Inspection, Keys, RecipeKey, prefix_end
from kvorum_server.auth.subjects import subject_of
from kvorum_server.auth.tokens import RESCUE
from kvorum_server.transport.call_guard import CallGuard
from kvorum_server.transport.remote_caller import RemoteCaller

NAMES_MAX = 1000
"""The number of names that one scrape searches for queues that the scraper may read."""
QUEUES_MAX = 100
CONCURRENT_QUEUES = 10
SURVEY_SECONDS = 2.0
"""How long a scrape waits for the reads, so that queues cannot make it time out."""
READ_SECONDS = 600.0
"""The deadline of a read. The first count of a long queue outlasts the scrape that started it, and
the replica then keeps that count up to date.
"""

OMISSION_REASONS = ("permission", "limit", "error")


@dataclass(slots=True)
class Survey:
    queues: list[QueueInfo] = field(default_factory=list)
    omitted: Counter[str] = field(default_factory=Counter)
    """The number of other queues, by one of `OMISSION_REASONS`."""


class QueueSurveyor:
    def __init__(self, node: NodeParts, backends: Backends, guard: CallGuard) -> None:
        self._node = node
        self._backends = backends
        self._guard = guard
        self._users = {name.strip() for name in node.config.queue_metrics_users.split(",")}
        self._reads: dict[bytes, asyncio.Task[QueueInfo | None]] = {}
        """The reads in flight, by queue. A later scrape waits for the same read."""
        self._slots = asyncio.Semaphore(CONCURRENT_QUEUES)

    async def survey(self, caller: RemoteCaller) -> Survey:
        survey = Survey()
        # The probe port has no TLS, so it must not reveal names that the main port protects.
        is_exposed = bool(self._node.config.tls_certificate) and not caller.is_encrypted
        backend = self._backends.backend(caller)
        if backend.identity is not None and backend.identity.name in self._users:
            backend = backend.as_user(RESCUE)
        reads: list[asyncio.Task[QueueInfo | None]] = []
        for number, prefix in enumerate(islice(_prefixes(self._node), NAMES_MAX + 1)):
            name, _ = subject_of(prefix, b"")
            if number == NAMES_MAX:
                survey.omitted["limit"] += 1
            # Check first, because each denied read would add a record to the audit log.
            elif is_exposed or not self._guard.may_read(backend.identity, name):
                survey.omitted["permission"] += 1
            elif len(reads) == QUEUES_MAX:
                survey.omitted["limit"] += 1
            else:
                reads.append(self._reads.get(name) or self._start(backend, name, prefix))
        if reads:
            await asyncio.wait(reads, timeout=SURVEY_SECONDS)
            found = (read.result() for read in reads if read.done())
            survey.queues = list({queue.name: queue for queue in found if queue}.values())
            survey.omitted["error"] = len(reads) - len(survey.queues)
        return survey

    def _start(
        self, backend: Backend, name: bytes, prefix: RecipeKey
    ) -> asyncio.Task[QueueInfo | None]:
        read = self._reads[name] = asyncio.create_task(self._read(backend, name, prefix))
        read.add_done_callback(lambda _: self._reads.pop(name))
        return read

    async def _read(self, backend: Backend, name: bytes, prefix: RecipeKey) -> QueueInfo | None:
        try:
            async with self._slots, backend.admitted(size_bytes=0):
                with backend.embedded() as client:
                    queue = Inspection(client._recipes, Keys(prefix), READ_SECONDS, max_staleness=0)
                    return await queue.summary(name)
        except KvorumError, ValueError:  # a user can store malformed keys in its own queue
            return None


def _prefixes(node: NodeParts) -> Iterator[RecipeKey]:
    """Yield the key prefix of each queue in the partitions that `node` leads."""
    end = prefix_end(STEM)
    for _, replica in sorted(node.manager.replicas.items()):
        partition = replica.partition
        if partition is None or not replica.is_leader:
            continue
        start = STEM
        while key := partition.first_key(start, end):
            name = key.removeprefix(STEM).partition(b"\x00")[0]
            yield RecipeKey(STEM + name + b"\x00")
            start = STEM + name + b"\x01"
