"""The fences of one call: those of its `holding` argument, and of the enclosing blocks.

All kinds of writes use `Fencing` to select their fences and to interpret a node's rejection.
"""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from kvorum._core.routing import RoutingTable
from kvorum._errors import DeadlineExceeded, InvalidRequest, KvorumError, LeaseLost
from kvorum._io.caller import Caller
from kvorum._kv.fences.enclosing import FencedBlock, State, enclosing_blocks, is_exempt
from kvorum._kv.fences.fence import Fence, Holding, check_cluster, fences_of
from kvorum._kv.fences.inherited import inherited_blocks
from kvorum_proto.command_pb2 import FENCE_LOST
from kvorum_proto.wire.rules import FENCE

LOCK_SECONDS = 1.0
"""How long a fenced write may lock keys at first, and so how long a crashed holder can delay its
successor. The time doubles whenever it was too short.
"""
ITERATIONS_PER_WRITE = 16
"""A busy event loop needs longer, because a write to another partition takes many iterations."""


class Fencing:
    """Explicit `fences`, and the `blocks` of any cluster. An instance is also a valid `holding`."""

    __slots__ = ("blocks", "fences")

    def __init__(self, fences: Sequence[Fence], blocks: Sequence[FencedBlock]) -> None:
        self.fences = fences
        self.blocks = blocks

    def __iter__(self) -> Iterator[Fence]:
        return iter(self.fences)

    def by_group(self, caller: Caller, table: RoutingTable) -> dict[int, bytes]:
        """Return `Submission.fences` for each group that has any now, or raise a known loss."""
        fences = self.fences
        if fences:
            check_cluster(caller, fences)
        for block in self.blocks:
            fence = block.fence
            if fence._cluster != caller.dispatcher.cluster_id:
                continue
            if _still_fences(caller, block) and not (self.fences and self._names(fence)):
                fences = (*fences, fence)
        encoded: dict[int, bytes] = {}
        for fence in fences:
            group = fence._group or fence._locate(table)
            encoded[group] = encoded.get(group, b"") + fence._encoded
        return encoded

    def _names(self, fence: Fence) -> bool:
        return any((one._key, one._token) == (fence._key, fence._token) for one in self.fences)

    @contextmanager
    def before_release(self) -> Iterator[None]:
        """Enclose a write that locks a fence in another partition. The release waits for it, so
        that the next holder sees the write, as it sees one that needs a single request.
        """
        write = object()
        running = [block for block in self.blocks if block.state is State.RUNNING]
        for block in running:
            block.writes.add(write)
        try:
            yield
        finally:
            for block in running:
                block.writes.discard(write)

    def require_sessions(self, caller: Caller) -> None:
        """Call this before a write locks a fence in another partition."""
        if not caller.dispatcher.has_sessions:
            raise InvalidRequest(
                "the key and the lock are in different partitions, so this write needs a client "
                f"without sessions=False; alternatively, give both a common {{tag}}{self._remedy}"
            )

    async def outlast(self, caller: Caller, error: KvorumError, deadline: float) -> None:
        """Return if a release has caused `error`, so that the write must be resent without that
        fence. Otherwise raise the error for the application.
        """
        if error._rule == FENCE:
            raise type(error)(
                f"{error}; a fenced write needs permission to read its lock, so grant that to "
                f"this user{self._remedy}"
            ) from None
        for fence in self.fences:
            if (fence._key, fence._token) == error._fence:
                raise fence._report_loss(caller) from None
        for block in self.blocks:
            fence = block.fence
            if (fence._key, fence._token) == error._fence:
                await _until_left(caller, block, deadline)
                if block.was_released():
                    return
                if block.state is State.FAILED:
                    raise _left_running(caller, block) from None
                raise fence._report_loss(caller, block.remedy) from None
        raise error

    @property
    def _remedy(self) -> str:
        return self.blocks[-1].remedy if self.blocks else ""


def _still_fences(caller: Caller, block: FencedBlock) -> bool:
    """Return False if `block` has released its hold, and raise if it is known to have lost it."""
    # In this order, because another thread may end the block, which resets `loss`.
    reason, state = block.loss(), block.state
    if state is State.ENDED:
        return False
    if state is State.FAILED:
        raise _left_running(caller, block)
    if reason or state is State.LOST:
        reason = reason or "it was lost in the block that started this task"
        raise block.fence._loss_error(reason, block.remedy)
    return True


def _left_running(caller: Caller, block: FencedBlock) -> LeaseLost:
    """Return the error for work that a failed block has left running, and log the first one,
    because such work is often not awaited.
    """
    reason = "its block has ended with an exception, and left this task or thread running"
    error = block.fence._loss_error(reason, block.remedy)
    if not block.has_rejected:
        block.has_rejected = True
        caller.environment.log.warning("rejected a write: %s", error)
    return error


def raise_known_loss(caller: Caller) -> None:
    """Raise the error with which an enclosing block would reject every write of `caller`."""
    for block in default_blocks():
        if block.fence._cluster == caller.dispatcher.cluster_id:
            _still_fences(caller, block)


def lock_seconds(iteration_seconds: float) -> float:
    """Return how long a write may lock keys at first, given an iteration of its event loop."""
    return max(LOCK_SECONDS, ITERATIONS_PER_WRITE * iteration_seconds)


async def _until_left(caller: Caller, block: FencedBlock, deadline: float) -> None:
    # The block may belong to another thread's event loop, so this polls.
    polls = 0
    while block.state is State.LEAVING:
        seconds = deadline - asyncio.get_running_loop().time()
        if seconds <= 0:
            raise DeadlineExceeded(
                f"the write timed out during the release of {block.fence._name}; "
                "nothing was written"
            )
        polls += 1
        await caller.back_off(polls, seconds)


def is_about_fence(error: BaseException) -> bool:
    """Return whether `error` is one for `Fencing.outlast`."""
    return isinstance(error, KvorumError) and (error._code == FENCE_LOST or error._rule == FENCE)


def fencing_of(holding: Holding, *, by_default: bool = True) -> Fencing | None:
    """Return the fences of a write, or None. Call this before the first `await`.

    Without `by_default`, the enclosing blocks are ignored.
    """
    if isinstance(holding, Fencing):
        return holding
    blocks = default_blocks() if by_default else ()
    return Fencing(fences_of(holding), blocks) if blocks or holding is not None else None


def default_blocks() -> list[FencedBlock]:
    """Return the holds that fence a write here without `holding`."""
    try:
        inherited = inherited_blocks()
    except InvalidRequest:
        if not is_exempt():
            raise
        inherited = ()
    return enclosing_blocks(inherited)
