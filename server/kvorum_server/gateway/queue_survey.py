"""Reads the state of the queues for one scrape of the metrics.

A node reports the queues of the partitions that it leads, so each queue is reported once, from
current data and without a request to another node. The node finds the names in its own replicas,
with one seek each, and reads each queue with the scraper's permissions.
"""

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice

from kvorum import KvorumError, QueueInfo
from kvorum_server.auth.subjects import subject_of
from kvorum_server.gateway.backend import NodeParts
from kvorum_server.gateway.gateway import Gateway
from kvorum_server.gateway.sdk import Inspection, Keys, RecipeKey, prefix_end
from kvorum_server.kv.machine import KvMachine
from kvorum_server.replica.admission.space import QUEUE_PREFIX
from kvorum_server.transport.call_guard import CallGuard
from kvorum_server.transport.remote_caller import RemoteCaller

NAMES_MAX = 1000
"""The number of names that one scrape searches for queues that the scraper may read."""
QUEUES_MAX = 100
CONCURRENT_QUEUES = 10
SURVEY_SECONDS = 2.0
"""The deadline for all reads, so that queues cannot make the scrape of a busy node time out."""

OMISSION_REASONS = ("permission", "limit", "error")


@dataclass(slots=True)
class Survey:
    queues: list[QueueInfo] = field(default_factory=list)
    omitted: Counter[str] = field(default_factory=Counter)
    """The number of other queues, by one of `OMISSION_REASONS`."""


async def survey_queues(
    node: NodeParts, gateway: Gateway, guard: CallGuard, caller: RemoteCaller
) -> Survey:
    survey = Survey()
    # The probe port has no TLS, so it must not reveal names that the main port protects.
    is_exposed = bool(node.config.tls_certificate) and not caller.is_encrypted
    identity = guard.identity(caller)
    readable: dict[bytes, RecipeKey] = {}
    for number, prefix in enumerate(islice(_prefixes(node), NAMES_MAX + 1)):
        name, _ = subject_of(prefix, b"")
        if number == NAMES_MAX:
            survey.omitted["limit"] += 1
        # Check first, because each denied read would add a record to the audit log.
        elif is_exposed or not guard.may_read(identity, name):
            survey.omitted["permission"] += 1
        elif len(readable) == QUEUES_MAX:
            survey.omitted["limit"] += 1
        else:
            readable[name] = prefix
    if readable:
        await _read(gateway, caller, readable, survey.queues)
        survey.omitted["error"] = len(readable) - len(survey.queues)
    return survey


def _prefixes(node: NodeParts) -> Iterator[RecipeKey]:
    """Yield the key prefix of each queue in the partitions that `node` leads."""
    end = prefix_end(QUEUE_PREFIX)
    for _, replica in sorted(node.manager.replicas.items()):
        machine = replica.machine
        if not (replica.is_leader and isinstance(machine, KvMachine)):
            continue
        start = QUEUE_PREFIX
        while key := machine.first_key(start, end):
            name = key.removeprefix(QUEUE_PREFIX).partition(b"\x00")[0]
            yield RecipeKey(QUEUE_PREFIX + name + b"\x00")
            start = QUEUE_PREFIX + name + b"\x01"


async def _read(
    gateway: Gateway, caller: RemoteCaller, prefixes: dict[bytes, RecipeKey], found: list[QueueInfo]
) -> None:
    """Append to `found` each queue that can be read before the deadline."""
    backend = gateway.backend(caller)
    remaining = iter(prefixes.items())

    async def read_remaining() -> None:
        for name, prefix in remaining:
            try:
                async with backend.admitted(size_bytes=0):
                    with backend.embedded() as client:
                        queue = Inspection(client._recipes, Keys(prefix), None, max_staleness=0)
                        found.append(await queue.summary(name))
            except (KvorumError, ValueError):  # a user can store malformed keys in its own queue
                continue

    readers = asyncio.gather(*(read_remaining() for _ in range(CONCURRENT_QUEUES)))
    with suppress(TimeoutError):
        await asyncio.wait_for(readers, SURVEY_SECONDS)
