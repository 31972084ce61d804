"""The ``AwaitJob`` queries of one queue.

The leader *offers* each free or due job to the longest waiter, by responding to that query. An
offer reserves nothing, so it needs no read index. If the job is still free after ``OFFER_MS``, it
is offered to the next waiter of another connection, if there is one. The end of a queue needs a
linearizable query, because a deposed leader may not know of new jobs.
"""

from collections import OrderedDict
from typing import Final, NamedTuple

from kvorum_proto.command_pb2 import AwaitJob, AwaitJobResult, Query, Result
from kvorum_server.kv.machine import KvMachine
from kvorum_server.replica.awaited import Awaited, Checked, Waiter

OFFER_MS: Final = 200
HAS_JOB: Final = Result(await_job=AwaitJobResult(has_job=True)).SerializeToString()


class Offer(NamedTuple):
    expiry: int
    connection: int


class AwaitedQueue(Awaited):
    __slots__ = ("_due_ms", "_joiners", "_offers", "consumers")

    def __init__(self, stem: bytes) -> None:
        # A client can withdraw only a query that it knows to wait. Until then, it absorbs offers.
        super().__init__(stem, HAS_JOB, notice_ms=0)
        self.consumers: OrderedDict[Waiter, None] = OrderedDict()
        """The waiters for a job."""
        self._joiners: dict[Waiter, None] = {}
        """The waiters for the queue's end. A waiter may be in both."""
        self._offers: dict[bytes, Offer] = {}
        self._due_ms = 0
        """The next due time in Unix milliseconds, or 0."""

    def add(self, waiter: Waiter, query: Query) -> bool:
        until = query.await_job.until
        needs_check = not self.consumers or until != AwaitJob.JOB
        if until != AwaitJob.END:
            self.consumers[waiter] = None
        if until != AwaitJob.JOB:
            self._joiners[waiter] = None
        return needs_check

    def remove(self, waiter: Waiter) -> None:
        self.consumers.pop(waiter, None)
        self._joiners.pop(waiter, None)
        if not self.consumers:
            self._offers, self._due_ms = {}, 0

    def note(self, key: bytes, is_deleted: bool) -> bool:
        return True

    def time_left_ms(self, now: int, wall_ms: int) -> int | None:
        times = [offer.expiry - now for offer in self._offers.values()]
        if self._due_ms:
            times.append(self._due_ms - wall_ms)
        return min(times) if times else None

    def check(self, partition: KvMachine, now: int, wall_ms: int) -> Checked:
        search = partition.queues.search
        if self._joiners and search.has_ended(self.stem):
            return Checked([], list(self._joiners))
        has_locked = bool(self._joiners) and search.may_get_job(self.stem)
        if not self.consumers:
            return Checked([], [], has_locked)
        found = search.available(self.stem, wall_ms, len(self._offers) + len(self.consumers))
        self._due_ms = found.next_due_ms
        return Checked(self._offer(found.jobs, now), [], has_locked or found.has_locked)

    def _offer(self, jobs: list[bytes], now: int) -> list[Waiter]:
        """Return a waiter for each of the free `jobs` that has no valid offer."""
        earlier = {job: self._offers[job] for job in jobs if job in self._offers}
        # The process behind an ignored offer may be frozen, and may have many other waiters.
        ignoring = {offer.connection for offer in earlier.values() if offer.expiry <= now}
        if ignoring:
            for waiter in [one for one in self.consumers if one.connection in ignoring]:
                self.consumers.move_to_end(waiter)
        self._offers = {job: offer for job, offer in earlier.items() if offer.expiry > now}
        ready = []
        unoffered = [job for job in jobs if job not in self._offers]
        for job, waiter in zip(unoffered, self.consumers, strict=False):
            self._offers[job] = Offer(now + OFFER_MS, waiter.connection)
            ready.append(waiter)
        return ready
