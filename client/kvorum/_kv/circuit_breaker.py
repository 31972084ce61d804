"""Fail calls immediately during an outage, instead of letting each wait for its timeout."""

import asyncio
from contextvars import Context

from kvorum._errors import DeadlineExceeded, KvorumError, Unavailable, UnknownOutcome
from kvorum._io.tasks import start_task
from kvorum._kv.key_value import KeyValue

OUTAGES = (Unavailable, DeadlineExceeded, UnknownOutcome)
PAUSE_SECONDS = 0.1


class CircuitBreaker:
    """Treats a partition as unavailable from `trip` until it responds to a background probe.

    The probes use keys under `prefix`, which must not contain a tag, because every partition needs
    such a key. The probes end when `client` is closed.
    """

    def __init__(self, client: KeyValue, prefix: bytes) -> None:
        self.client = client
        self._prefix = prefix
        self._probes: dict[bytes, asyncio.Task[None]] = {}
        self._reason = ""

    def check(self, key: bytes | None) -> None:
        """Raise `Unavailable` if the partition of `key` is unavailable, or any partition if `key`
        is None.
        """
        table = self.client._caller.dispatcher.table
        for probed in self._probes:
            if key is None or table is None or table.group_of(key) == table.group_of(probed):
                raise Unavailable(
                    "the request was not sent, because the cluster has not recovered from an "
                    f"earlier failure: {self._reason}"
                )

    def trip(self, reason: str) -> None:
        """Start to probe all partitions, because an outage rarely affects only one."""
        self._reason = reason
        for key in self._probe_keys():
            if key not in self._probes:
                # The probe outlives the caller, so it must not keep the caller's context variables
                # alive.
                self._probes[key] = start_task(self._probe(key), context=Context())

    def _probe_keys(self) -> list[bytes]:
        """Return a key in each partition, or a single key if the partitions are not known yet."""
        table = self.client._caller.dispatcher.table
        if table is None:
            return [self._prefix + b"0"]
        keys: dict[int, bytes] = {}
        number = 0
        while len(keys) < len(table.groups):
            key = self._prefix + b"%d" % number
            keys.setdefault(table.group_of(key), key)
            number += 1
        return list(keys.values())

    async def _probe(self, key: bytes) -> None:
        try:
            while not await self._responds(key):
                await asyncio.sleep(PAUSE_SECONDS)
        finally:
            del self._probes[key]

    async def _responds(self, key: bytes) -> bool:
        try:
            # The probe is a write, because a read would succeed even with a full disk. It stores
            # nothing, because a healthy partition rejects it with `OutOfBounds`.
            await self.client.increment(key, maximum=0)
        except KvorumError as error:
            return not isinstance(error, OUTAGES)
        return True
