"""Reach the members through an endpoint, such as a tunnel, if their own addresses are unreachable.

A relay costs two TLS handshakes and cannot help with a dead member. It is therefore used only if
the member accepts no TCP connection, and one of these conditions holds:

* The client is *outside* the cluster's network: at most one other member accepts connections.
* The member is *required*: after the time that a failover takes, the other nodes still name it as a
  leader, or no replica of one of its groups is reachable.
* The call is administrative, so it is addressed to this very member.
"""

import asyncio
import contextlib
import itertools
from collections.abc import Coroutine
from typing import Any

from google.protobuf.message import DecodeError

from kvorum._core.dispatch import Dispatcher
from kvorum._io.channel import UNAUTHENTICATED, Dial, Dialled, open_relay, request
from kvorum._io.pump import WIRE_VERSION
from kvorum._io.tasks import start_task
from kvorum_proto.kv_pb2 import ClientFrame, ClientHello, ServerFrame
from kvorum_proto.net.timeouts import stepped_timeout
from kvorum_proto.runtime.backoff import backoff
from kvorum_proto.wire.relay import RELAYED_METHODS, STREAM_METHODS
from kvorum_proto.wire.stream import TLS_SECONDS_MAX, StreamBroken, accepts_connections

HEAD_START_SECONDS = 0.15
"""How long the direct connection, and then the probes of other members, may delay a relay."""
ATTEMPTS = 3
"""How often to try each endpoint for a relay, and the limit on concurrent attempts. One attempt is
not enough, because the endpoint may be a load balancer that chooses a dead node.
"""
HEDGE_SECONDS_MIN = 0.5
"""The shortest wait for an attempt to open a relay before another one starts concurrently. The
first attempt may have reached a stalled node.
"""
RETRY_SECONDS_MIN, RETRY_SECONDS_MAX = 0.25, 30.0
"""The bounds of the delay after a failed relay, and between checks for a direct route."""
RELAYING_RETRY_SECONDS_MAX = 1.0
"""The longest delay after a failed relay for a client that depends on relays."""
LOST_ROUTE_SECONDS = 10.0
"""How long a reachable address must fail before a client with a tunnel forgets which addresses are
reachable. Failovers are shorter.
"""
FAILOVER_SECONDS = 1.5
"""With the default election timeout, followers name a dead leader for less than this time."""


class Relays:
    """Chooses between a direct and a relayed connection."""

    dispatcher: Dispatcher
    """Set by the client before its first connection."""

    def __init__(self) -> None:
        self._reachable: dict[str, float | None] = {}
        """The addresses that have accepted a connection, and since when each has been failing. None
        means that the address works.
        """
        self._dialled_at: dict[str, float] = {}
        """By address: the time of the first attempt since the last TCP connection or failed
        relay.
        """
        self._retries: dict[str, tuple[float, float]] = {}
        """By address: when its relay last failed, and the delay before the next one."""
        self._opening_since: list[float] = []
        """When each of the relays that are being opened was started."""
        self._hedge_seconds: float | None = None
        """The delay before a concurrent attempt to open a relay. Until one relay has shown how long
        opening takes, it is None, and no concurrent attempt is made.
        """

    def reached(self, address: str) -> None:
        """Record that `address` accepted a TCP connection."""
        self._reachable[address] = None
        self._dialled_at.pop(address, None)

    async def open(self, dial: Dial, address: str, method: str) -> Dialled:
        """Open a stream to `address`, or raise `StreamBroken`. `dial` connects directly."""
        self._dialled_at.setdefault(address, _now())
        if method not in RELAYED_METHODS or not self._may_need_relay(address, method):
            return await self._open_direct(dial, address, method)
        direct = start_task(self._open_direct(dial, address, method))
        failed_at, delay = self._retries.get(address, (0.0, 0.0))
        wait = max(0.0, failed_at + delay - _now()) if method in STREAM_METHODS else 0.0
        relayed = start_task(self._open_relayed(dial, address, method, direct, wait))
        try:
            await asyncio.wait((direct, relayed), return_when=asyncio.FIRST_COMPLETED)
            chosen = _stream_of(direct) or await relayed or await direct
            await _discard(direct, chosen)
            await _discard(relayed, chosen)
        except StreamBroken, asyncio.CancelledError:
            await asyncio.gather(_discard(direct, None), _discard(relayed, None))
            raise
        return chosen

    def _is_member(self, address: str) -> bool:
        # Any address other than an endpoint counts as a member, because a status request can find
        # members that `_core.directory` does not know.
        directory = self.dispatcher.directory
        return address in directory.members or address not in directory.endpoints()

    def _reachable_members(self) -> int:
        return sum(map(self._is_member, self._reachable))

    def _may_need_relay(self, address: str, method: str) -> bool:
        if self._is_outside(address):
            return True
        if address not in self._dialled_at:  # the node accepted a connection, or its relay failed
            return False
        # The methods other than `STREAM_METHODS` are the administrative calls.
        return method not in STREAM_METHODS or self._is_required(address)

    def _is_required(self, address: str) -> bool:
        directory = self.dispatcher.directory
        now = _now()
        # A member that was named as a leader this long after the first attempt is alive.
        if directory.named_at.get(address, 0.0) - self._dialled_at[address] > FAILOVER_SECONDS:
            return True
        lost = {
            member for member, since in self._dialled_at.items() if now - since > FAILOVER_SECONDS
        }
        return directory.is_reachable and any(map(lost.issuperset, directory.replica_sets(address)))

    def _is_outside(self, address: str) -> bool:
        is_unreached = address not in self._reachable and self._is_member(address)
        return is_unreached and self._reachable_members() < 2

    async def _open_direct(self, dial: Dial, address: str, method: str) -> Dialled:
        try:
            stream = await dial(address, method)
        except StreamBroken:
            if address in self._reachable:
                since = self._reachable[address] = self._reachable[address] or _now()
                has_tunnel = not all(map(self._is_member, self.dispatcher.directory.endpoints()))
                if has_tunnel and _now() - since > LOST_ROUTE_SECONDS:
                    # The client may have left the cluster's network, so the other members may be
                    # unreachable too. `_probe_members` finds those that still work.
                    self._reachable.clear()
            raise
        self.reached(address)
        return stream

    async def _open_relayed(
        self, dial: Dial, address: str, method: str, direct: asyncio.Task[Dialled], wait: float
    ) -> Dialled | None:
        """Return a relayed stream after `wait` seconds, or None to rely on `direct`."""
        directory = self.dispatcher.directory
        if wait and (await asyncio.wait((direct,), timeout=wait))[0]:
            return None
        if not directory.is_relaying:
            await asyncio.wait((direct,), timeout=HEAD_START_SECONDS)
            await self._probe_members(address, method)
        if not self._may_need_relay(address, method):
            return None
        if method not in STREAM_METHODS and not self._is_outside(address):
            # The member is probably dead, so the error of `direct` must not be delayed or replaced.
            with contextlib.suppress(StreamBroken, TimeoutError):
                async with stepped_timeout(FAILOVER_SECONDS):
                    return await self._try_endpoints(dial, address, method)
            return None
        # While another relay is being opened, open none to a node that was not named as a leader. A
        # client that searches for the leader would otherwise open a relay to every follower.
        is_guess = not directory.was_named_leader(address)
        is_busy = any(_now() - since < FAILOVER_SECONDS for since in self._opening_since)
        if method == "KV/Session" and is_guess and is_busy:
            raise StreamBroken("was not tried, because another relay is being opened")
        try:
            stream = await self._open_hedged(dial, address, method)
        except StreamBroken as broken:
            self._dialled_at.pop(address, None)
            if broken.status in (UNAUTHENTICATED, "PERMISSION_DENIED", "RESOURCE_EXHAUSTED"):
                raise
            longest = RELAYING_RETRY_SECONDS_MAX if directory.is_relaying else RETRY_SECONDS_MAX
            _, delay = self._retries.get(address, (0.0, 0.0))
            delay = backoff(1, delay, longest) if delay else RETRY_SECONDS_MIN
            self._retries[address] = _now(), delay
            if directory.is_relaying and broken.status:  # the direct connection would only time out
                raise
            return None
        directory.is_relaying |= self._is_outside(address)
        self._retries.pop(address, None)
        # Replace the relay once the member is directly reachable. A client without sessions keeps
        # its request stream, because closing the stream would fail the writes in flight.
        if method == "KV/Watch" or (method == "KV/Session" and self.dispatcher.has_sessions):
            return _Temporary(stream, self._close_when_reachable(dial, address, stream))
        return stream

    async def _probe_members(self, address: str, method: str) -> None:
        """Find out whether only `address` is unreachable, without any TLS handshake."""

        async def probe(member: str) -> None:
            if self._may_need_relay(address, method) and await accepts_connections(member):
                self.reached(member)

        directory = self.dispatcher.directory
        unknown = {address, *(directory.members or directory.endpoints()) - self._reachable.keys()}
        with contextlib.suppress(TimeoutError):
            async with stepped_timeout(HEAD_START_SECONDS):
                await asyncio.gather(*map(probe, unknown))

    async def _open_hedged(self, dial: Dial, address: str, method: str) -> Dialled:
        """Open a relay. If that is unusually slow, use the fastest of several attempts."""
        started_at = _now()
        chosen = None
        self._opening_since.append(started_at)
        attempts: dict[asyncio.Task[Dialled], float] = {}
        try:
            while not (done := [attempt for attempt in attempts if attempt.done()]):
                attempts[start_task(self._try_endpoints(dial, address, method))] = _now()
                seconds = self._hedge_seconds if len(attempts) < ATTEMPTS else None
                await asyncio.wait(attempts, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
            stream = done[0].result()
            self._hedge_seconds = HEDGE_SECONDS_MIN + 2 * (_now() - attempts[done[0]])
            for attempt in attempts:
                await _discard(attempt, stream)
            chosen = stream
            return stream
        finally:
            self._opening_since.remove(started_at)
            if chosen is None:
                await asyncio.gather(*(_discard(attempt, None) for attempt in attempts))

    async def _try_endpoints(self, dial: Dial, address: str, method: str) -> Dialled:
        directory = self.dispatcher.directory
        failure = StreamBroken("no endpoint can relay to it")
        if self._is_outside(address):
            endpoints = [other for other in directory.endpoints() if other != address]
        else:
            endpoints = [
                other
                for other in directory.addresses()
                if other in self._reachable and other != address
            ]
        # Endpoints that work come first, then those that have failed, then those never reached.
        endpoints.sort(key=lambda endpoint: self._reachable.get(endpoint, _now()) or 0.0)
        for endpoint in endpoints * ATTEMPTS:
            try:
                return await open_relay(dial, endpoint, address, method)
            except StreamBroken as broken:
                if broken.status:  # a node has rejected the request; the connection worked
                    raise
                failure = StreamBroken(f"cannot be reached through {endpoint}: {broken}")
                if endpoint in self._reachable:
                    self._reachable[endpoint] = _now()
        raise failure

    async def _close_when_reachable(self, dial: Dial, address: str, stream: Dialled) -> None:
        """Close `stream` once the member responds directly, so that its owner reconnects."""
        hello = ClientFrame(hello=ClientHello(wire_version=WIRE_VERSION)).SerializeToString()
        for checks in itertools.count(1):
            await asyncio.sleep(backoff(checks, RETRY_SECONDS_MIN, RETRY_SECONDS_MAX))
            if not await accepts_connections(address):
                continue
            with contextlib.suppress(StreamBroken, DecodeError):
                response = await request(dial, address, "KV/Session", hello, TLS_SECONDS_MAX)
                if ServerFrame.FromString(response).hello.cluster_id == self.dispatcher.cluster_id:
                    break
            # The address accepts connections, but did not respond as a node of this cluster. On the
            # client's network, it may belong to another server.
            self._reachable.pop(address, None)
        self.reached(address)
        self.dispatcher.directory.is_relaying = False
        await stream.close()


class _Temporary:
    """A relayed stream, with a `monitor` that runs until the stream is closed."""

    def __init__(self, stream: Dialled, monitor: Coroutine[None, None, None]) -> None:
        self.wrapped = getattr(stream, "wrapped", stream)
        self.read = stream.read
        self.write = stream.write
        self._close = stream.close
        self._monitor = start_task(monitor)

    async def close(self) -> None:
        self._monitor.cancel()
        await self._close()
        await asyncio.wait((self._monitor,))


def _now() -> float:
    return asyncio.get_running_loop().time()


def _stream_of(task: asyncio.Task[Any]) -> Dialled | None:
    if not task.done() or task.cancelled() or task.exception():
        return None
    stream: Dialled | None = task.result()
    return stream


async def _discard(task: asyncio.Task[Any], chosen: Dialled | None) -> None:
    """Cancel `task`, and close its stream unless that is `chosen`."""
    if task.cancel():
        await asyncio.wait((task,))
    if (stream := _stream_of(task)) is not None and stream is not chosen:
        await stream.close()
