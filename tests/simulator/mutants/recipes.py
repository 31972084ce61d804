"""Mutants of the client library's lock recipes. See ``consensus.py`` for the conventions."""

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from kvorum._io.caller import Caller
from kvorum._io.environment import Environment
from kvorum._kv.leases.guard import Loss, LossGuard
from kvorum._kv.leases.renewal import RENEWALS_PER_TTL, KeptAliveLease
from kvorum._recipes.contender import Contender
from kvorum._recipes.locks.hold import Hold
from kvorum._recipes.locks.lock import Lock

DAY_SECONDS = 86_400.0


def release_reentrant_lock_early(patch: pytest.MonkeyPatch) -> None:
    """A reentrant lock that was acquired twice is released by the first exit."""
    original = Lock._release

    async def release(self: Lock, hold: Hold, error: BaseException | None = None) -> object:
        hold.contender.depth = 1
        return await original(self, hold, error)

    patch.setattr(Lock, "_release", release)


def acquire_with_expired_lease(patch: pytest.MonkeyPatch) -> None:
    """The first waiter wrongly acquires the lock although its lease expired while it waited."""
    patch.setattr(Contender, "is_held", True)


def hold_expired_lock(patch: pytest.MonkeyPatch) -> None:
    """A client considers a lock held until the cluster reports it lost, ignoring the TTL."""

    def renewed(self: KeptAliveLease, since: float) -> None:
        self.expires_at = since + DAY_SECONDS
        self.renew_at = since + self.ttl / RENEWALS_PER_TTL

    patch.setattr(KeptAliveLease, "renewed", renewed)


def ignore_suspended_time(patch: pytest.MonkeyPatch) -> None:
    """The client measures time with a clock that stops while its machine is suspended."""
    original = Caller.__init__

    def init(self: Caller, *arguments: Any, environment: Environment, **options: Any) -> None:
        loop = asyncio.get_running_loop()
        original(self, *arguments, environment=replace(environment, clock=loop.time), **options)

    patch.setattr(Caller, "__init__", init)


def omit_lock_loss_notification(patch: pytest.MonkeyPatch) -> None:
    """The library detects a lost lock but does not notify the holder."""
    patch.setattr(LossGuard, "lose", lambda self, reason: None)
    patch.setattr(Loss, "is_set", lambda self: False)


def stay_queued_after_timeout(patch: pytest.MonkeyPatch) -> None:
    """A waiter that gives up stays in the queue until its client closes."""
    patch.setattr(Contender, "abandon", lambda self: None)
