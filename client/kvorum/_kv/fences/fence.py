"""The `holding` argument of writes.

A holder's key exists exactly as long as its hold, and its create revision is the fencing token. A
write is therefore fenced if it is atomic with a check of that key.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Protocol, Self

from kvorum._core.results import GET
from kvorum._core.routing import RoutingTable
from kvorum._errors import InvalidRequest, LeaseLost, LockLost
from kvorum._io.caller import Caller
from kvorum._operations import INT64_MAX, RESERVED
from kvorum._types import Duration
from kvorum_proto.command_pb2 import FenceList, Query, RangeRead

_NOUNS = {
    "double_barrier": "membership in",
    "election": "leadership of",
    "party": "membership in",
    "queue": "job of",
    "semaphore": "permit of",
}


class Fence:
    """One acquisition of a lock, permit, leadership or job, for the `holding` argument of writes.

    Returned by `Lock.fence` and `Job.fence`; do not construct it directly. Use it to write from
    another thread or process. It can be pickled, or converted with `str` and `parse`.
    """

    __slots__ = (
        "_caller",
        "_cluster",
        "_encoded",
        "_group",
        "_job_subject",
        "_key",
        "_lose",
        "_token",
    )

    def __init__(self, cluster: bytes, key: bytes, token: int, job_subject: bytes = b"") -> None:
        self._cluster = cluster
        self._key = bytes(key)
        self._token = token
        self._job_subject = job_subject
        """Set for the script of a job with a group or key, which this fence covers by default."""
        self._encoded = b""
        self._group = 0
        """`_locate` sets these two. Encoded fences can be concatenated."""
        self._caller: Caller | None = None
        self._lose: Callable[[], None] | None = None

    def __str__(self) -> str:
        text = f"{self._cluster.hex()}-{self._key.hex()}-{self._token}"
        return f"{text}+{self._job_subject.hex()}" if self._job_subject else text

    def __repr__(self) -> str:
        return f"<Fence of {self._name}, token {self._token}>"

    def __reduce__(self) -> tuple[object, ...]:
        return Fence, (self._cluster, self._key, self._token, self._job_subject)

    @classmethod
    def parse(cls, text: str) -> Self:
        """Convert the result of `str(fence)` back to a fence.

        Args:
            text: The string.

        Returns:
            The fence.

        Raises:
            InvalidRequest: `text` is not a fence.

        Example::

            async with kv.lock("nightly") as lock:
                await kv.put("report", "done", holding=Fence.parse(str(lock.fence)))
        """
        try:
            hold, _, group = text.partition("+")
            cluster, key, token = hold.split("-")
            fence = cls(
                bytes.fromhex(cluster), bytes.fromhex(key), int(token), bytes.fromhex(group)
            )
        except ValueError:
            fence = cls(b"", b"", 0)  # rejected below
        # A recipe's key has a zero byte before its kind, before its name and after its name.
        is_recipe = fence._key.startswith(RESERVED) and fence._key.count(RESERVED) == 3
        if not (is_recipe and 0 < fence._token <= INT64_MAX):
            raise InvalidRequest(f"{text!r} is not a fence; pass the result of str(lock.fence)")
        return fence

    @property
    def _is_job(self) -> bool:
        return self._key.startswith(b"\x00queue\x00")

    @property
    def _name(self) -> str:
        return describe_hold(self._key)

    def _locate(self, table: RoutingTable) -> int:
        """Set `_encoded` and `_group`, and return the group."""
        message = FenceList()
        message.fences.add(key=self._key, token=self._token)
        self._encoded = message.SerializeToString()
        self._group = table.group_of(self._key)
        return self._group

    def _read(self) -> RangeRead:
        """Return the read with which a transaction validates that the fence is still held."""
        # The next consumer of a job reuses its key, so any write after the token means a loss. A
        # lock's key is never reused, but `Leadership.proclaim` rewrites it, so only its existence
        # counts (`count=1`).
        revision = self._token if self._is_job else INT64_MAX
        return RangeRead(key=self._key, range_end=self._key + b"\x00", revision=revision, count=1)

    def _report_loss(self, caller: Caller, remedy: str = "") -> LeaseLost:
        """Mark the hold as lost, and return the error for a write of `caller`."""
        # Another client may run in another thread, from which `_lose` must not be called.
        if self._lose is not None and caller is self._caller:
            self._lose()
        return self._loss_error("it expired or was released or broken", remedy)

    def _loss_error(self, reason: str, remedy: str) -> LeaseLost:
        error = (LeaseLost if self._is_job else LockLost)(
            f"{self._name} is no longer held with token {self._token}, because {reason}; "
            f"nothing was written{remedy}"
        )
        error._fence = self._key, self._token
        return error


def describe_hold(key: bytes) -> str:
    """Return the name of the lock, job or other recipe to which a holder's `key` belongs."""
    _, kind, name, _ = key.decode(errors="backslashreplace").split("\x00", 3)
    if name.startswith("{") and name.find("}") == len(name) - 1:
        name = name[1:-1]
    return f"the {_NOUNS.get(kind, 'lock')} {name!r}"


class Held(Protocol):
    """A lock or a job, async or blocking."""

    @property
    def fence(self) -> Fence:
        """The current acquisition."""


type Holding = Held | Fence | Iterable[Held | Fence] | None


def own_fence(caller: Caller, key: bytes, token: int, lose: Callable[[], None]) -> Fence:
    """Return the fence of a hold of `caller`. `lose` runs if a write finds the hold lost."""
    fence = Fence(caller.dispatcher.cluster_id, key, token)
    fence._caller = caller
    fence._lose = lose
    return fence


def fences_of(holding: Holding) -> tuple[Fence, ...]:
    """Return the current acquisitions of `holding`. Call this before the first `await`, during
    which a lock could be released and acquired again.
    """
    if holding is None:
        return ()
    given: object = holding
    holders = given if isinstance(given, Iterable) and not isinstance(given, str) else [given]
    fences = []
    for held in holders:
        fence = getattr(held, "fence", held)
        if not isinstance(fence, Fence):
            raise TypeError(
                "holding must be a lock, permit, leadership, job or Fence, or a list of them, not "
                f"{type(held).__name__}"
            )
        fences.append(fence)
    if not fences:
        # An exhausted iterator must not turn into an unprotected write.
        raise InvalidRequest("holding is empty; pass None to write without a lock")
    return tuple(fences)


def check_cluster(caller: Caller, fences: Iterable[Fence]) -> None:
    """Raise `InvalidRequest` for a fence from another cluster. `caller` must have connected."""
    for fence in fences:
        if fence._cluster != caller.dispatcher.cluster_id:
            raise InvalidRequest(
                f"{fence._name} is held in cluster {fence._cluster.hex()}, so it cannot protect a "
                f"write to cluster {caller.dispatcher.cluster_id.hex()}; acquire it there"
            )


async def find_loss(caller: Caller, fences: Sequence[Fence], timeout: Duration) -> LeaseLost | None:
    """Return the error for the first of `fences` that the cluster reports as ended, or None."""
    table = await caller.table("get", timeout)
    calls = []
    for fence in fences:
        query = Query()
        query.get.key = fence._key
        calls.append(caller.start_query(caller.route(table, fence._key), query, GET, timeout))
    items = await caller.outcomes(calls)
    for fence, item in zip(fences, items, strict=True):
        if isinstance(item, BaseException):  # a failed read does not prove a loss
            continue
        if item is None or item.create_revision != fence._token:
            return fence._report_loss(caller)
    return None
