"""The client's state machine, which turns requests into messages and responses into results.

This module does no I/O. The I/O layer, called the shell, reports events to it: a new request, an
opened or broken connection, a received message or a timer tick. The shell then fetches the messages
to send and the connections to open. Tests and simulators therefore drive the same object as
production. `now` is a monotonic time in seconds, and `jitter` returns numbers in [0, 1).

`route.py` explains targets and probes, and `link.py` explains suspect links.

Invariants:

* A pending request is in a route, waits for a retry, or awaits a response on a connection.
* A write that may have been applied is always resent with the same session id and sequence number.
* A write whose caller has given up is withdrawn before any later request is sent.
* A query that the node reports as waiting is resent only if the node is silent or was replaced.
* A write carries its deadline, so that the leader drops it even if the withdrawal is delayed.
"""

from collections.abc import Callable, Iterator, Sequence

from kvorum._core.balancing import Balancer
from kvorum._core.call import (
    WAITING_ARMS,
    CommandCall,
    Outcome,
    QueryCall,
    Request,
    failure_at_deadline,
    opened_session,
    response_lost,
    session_opening,
    too_large,
)
from kvorum._core.directory import PROBE_SECONDS, Directory
from kvorum._core.frames import PING, PING_GROUP, Packer, next_frame, withdrawal_frames
from kvorum._core.link import SILENCE_SECONDS, WAITING_SILENCE_SECONDS, Link, LinkState
from kvorum._core.log import SILENT, Log
from kvorum._core.pending import PendingCalls
from kvorum._core.results import VALIDATED
from kvorum._core.retry_queue import RetryQueue
from kvorum._core.rollbacks import RollbackGuard
from kvorum._core.route import Route, requeue
from kvorum._core.routing import CATALOG_GROUP, RoutingTable
from kvorum._core.session import ClientSession
from kvorum._errors import (
    KvorumError,
    Unauthenticated,
    Unavailable,
    WrongCluster,
    code_name,
    from_wire,
)
from kvorum._operations import REQUEST_BYTES_CEILING, REQUEST_BYTES_MAX
from kvorum._options import Balancing
from kvorum_proto import command_pb2 as wire
from kvorum_proto.kv_pb2 import PartitionTable, Replies, ServerFrame, ServerHello
from kvorum_proto.levels import OLDEST_LEVEL, level_rejection
from kvorum_proto.net.endpoints import Endpoint
from kvorum_proto.wire.rules import EXPIRY_LAG, TOO_FULL_FOR_RANGE

SWEEP_SECONDS = 0.050
"""The interval between sweeps, which check the deadlines of all pending calls. A timer per call
would cost more than the call.
"""
FEW_CALLS = 32
"""With more pending calls than this, `_sweep_during_search` does not examine them, and does not
postpone the sweep.
"""

ROLLBACK_CHECK_SECONDS = 5.0
"""The timeout of the query that `check_for_rollback` sends."""

CONTACT_GROUP = -1
"""The pseudo-group of requests that are never sent. They only wait for a node's hello."""


class ProtocolViolation(Exception):
    """A node sent an unexpected response, so its stream must be closed."""


class Dispatcher:
    """Sends each client request to a node that can serve it, and retries it after failures. Not
    thread-safe; belongs to one event loop at a time.
    """

    def __init__(
        self,
        endpoints: Sequence[Endpoint],
        *,
        jitter: Callable[[], float],
        cluster_id: bytes = b"",
        sessions: bool = True,
        balancing: Balancing = "sticky",
        log: Log = SILENT,
    ) -> None:
        self._log = log
        self.directory = Directory(endpoints, jitter)
        self._balancer = Balancer(self.directory, balancing, jitter)
        self._jitter = jitter
        self.has_sessions = sessions
        self.waits_for_space: Callable[[wire.Error], bool] = lambda _: True
        """Decides whether a write is retried after a `DISK_FULL` error."""
        self.request_bytes_max = REQUEST_BYTES_MAX
        self._routes: dict[tuple[int, bool], Route] = {}
        """By group and `any_replica`."""
        self.pending = PendingCalls()
        self._retries = RetryQueue(jitter)
        self._to_open: list[Link] = []
        self._to_ping: list[Link] = []
        self._waiting_links: dict[Link, None] = {}
        """Includes every link that has waiting queries."""
        self._next_sweep = 0.0
        self.wrong_cluster = ""
        """The message of `WrongCluster`, once every call must fail with that error."""
        """The error message, once every endpoint is known to belong to another cluster, or the
        cluster to have returned to a disk snapshot.
        """
        self.rollbacks = RollbackGuard()
        self._rollback_checks: dict[int, QueryCall] = {}
        self._is_closed = False
        self._principal = 0
        """The id of the authenticated user from the node's hello, or 0 if anonymous."""
        self.cluster_id = cluster_id
        self.table: RoutingTable | None = None
        self.table_type: Callable[[PartitionTable], RoutingTable] = RoutingTable
        """Creates `table`. `_io.namespaced_caller` replaces this factory."""
        self.contact = self.route(CONTACT_GROUP, any_replica=True)
        self.contact.is_spread = False  # try endpoints one by one; one hello is enough

    # --- Shell interface ---

    def route(self, group: int, *, any_replica: bool = False) -> Route:
        """Return the route of `group`, or with `any_replica` its route for reads that need no
        leader.
        """
        key = (group, any_replica)
        route = self._routes.get(key)
        if route is None:
            route = self._routes[key] = Route(group, any_replica=any_replica)
            if any_replica:
                self._balancer.adopt(route)
        return route

    def addresses(self) -> tuple[str, ...]:
        return self.directory.addresses()

    def leader_of(self, group: int) -> str:
        """Return the address to which writes for `group` are sent, or "" if it is unknown."""
        route = self._routes.get((group, False))
        if route is not None and route.target is not None:
            return route.target.address
        return self.directory.leader_of(group)

    def open_sessions(self) -> list[tuple[Route, ClientSession]]:
        return [(route, route.session) for route in self._routes.values() if route.session]

    def links_to_open(self) -> list[Link]:
        """Return the connections that the caller must open, and then report with `opened` or
        `broken`.
        """
        links, self._to_open = self._to_open, []
        return links

    def open_standby_links(self, group: int, now: float) -> None:
        """Dial the unconnected replicas of `group`, so that a failover needs no new connection."""
        # A relay occupies two nodes and breaks with either, and each attempt costs a handshake.
        if self.directory.is_relaying:
            return
        for link in self.directory.replicas(group):
            if link.dialable(now):
                self._dial(link, now)

    def is_idle(self) -> bool:
        return not self.pending.calls

    def wake_at(self) -> float | None:
        """Return when to call `tick` and `flush` next, or None if nothing is pending."""
        if not self.pending.calls:
            return None
        wake = self._retries.next_at()
        is_searching = False
        for route in self._routes.values():
            if route.target is None and route.has_work():
                wake = min(wake, route.search_at)
                is_searching = True
        if is_searching:
            return min(wake, self._sweep_during_search())
        return min(wake, self._sweep_during_wait() if self._waiting_links else self._next_sweep)

    def _sweep_during_wait(self) -> float:
        """Return the time of the next sweep. It is postponed if all calls wait in a leader, so
        that an idle worker rarely wakes up.
        """
        calls = self.pending.calls
        links = [link for link in self._waiting_links if link.waiting]
        if len(calls) > sum(len(link.waiting) for link in links):
            return self._next_sweep
        if not calls.keys() <= {call for link in links for call in link.waiting.values()}:
            return self._next_sweep
        silent_at = min(link.received_at for link in links) + WAITING_SILENCE_SECONDS
        return max(self._next_sweep, min(silent_at, *(call.deadline for call in calls)))

    def _sweep_during_search(self) -> float:
        """Return the time of the next sweep. It is postponed if all calls wait for connections that
        open slowly, because the sweeps of many clients would compete with the handshakes for CPU
        time.
        """
        calls = self.pending.calls
        due = self._next_sweep
        if len(calls) > FEW_CALLS or any(call.carriers or call.route.target for call in calls):
            return due
        deadline = min(call.deadline for call in calls)
        return max(due, min(deadline, due + self.directory.overload_delay(due)))

    def describe(self) -> str:
        return self.directory.describe()

    # --- Calls ---

    def submit(self, call: Request) -> None:
        """Queue `call`, or fail it if it is too large. Raise `Busy` if too many calls are pending,
        `WrongCluster` if every endpoint belongs to another cluster, or `Unavailable` if the
        cluster is too old.
        """
        if self.wrong_cluster:
            raise WrongCluster(self.wrong_cluster)
        level = self.directory.level
        if level < OLDEST_LEVEL and self.table is not None and not _works_at_any_level(call):
            # This can be temporary: without a quorum, a node reports the level of its checkpoint.
            raise Unavailable(level_rejection("this client", OLDEST_LEVEL, level or None))
        self.pending.check_capacity()
        # A node closes the stream on an oversized frame, which would delay all other calls.
        if (size := call.size()) > self.request_bytes_max:
            call.promise.set_exception(too_large(call.request, size, self.request_bytes_max))
            return
        self.pending.calls[call] = None
        call.route.enqueue(call)

    def check_for_rollback(self, group: int, now: float) -> None:
        """Query the leader of `group`, unless such a query is pending. Its response reveals whether
        the cluster has lost a revision in `rollbacks`.
        """
        if self._rollback_checks.get(group) in self.pending.calls:
            return
        self.rollbacks.apply_to(map(self.directory.link, self.addresses()))
        query = wire.Query()
        query.validate.SetInParent()  # does nothing, and needs no permission
        timeout = ROLLBACK_CHECK_SECONDS
        call = QueryCall(self.route(group), query, VALIDATED, Outcome(), now + timeout, timeout)
        self._rollback_checks[group] = call
        self.pending.calls[call] = None
        call.route.enqueue(call)

    def allow_request_bytes(self, size: int) -> None:
        self.request_bytes_max = min(max(self.request_bytes_max, size), REQUEST_BYTES_CEILING)

    def give_up(self, call: Request) -> None:
        self.pending.give_up(call)

    def abandon(self, error: KvorumError) -> None:
        self._is_closed = True
        self.pending.fail_all(error)

    def reset(self) -> None:
        """Drop all connections and pending requests after the client's event loop was closed. Keep
        the known nodes and leaders, and the sessions."""
        for call in list(self.pending.calls):
            self.give_up(call)
        self.pending.withdrawn.clear()  # a node drops the waiting writes of a closed connection
        self._retries = RetryQueue(self._jitter)
        self._to_open = []
        self._to_ping = []
        self._next_sweep = 0.0
        self.directory.reset()
        for route in self._routes.values():
            route.reset(self.addresses())

    # --- Events ---

    def opened(self, link: Link, hello: ServerHello, now: float) -> str | None:
        """Check a node's hello. Return None to accept `link`, or the reason to close it."""
        if not hello.cluster_id:
            return "is not part of a complete cluster yet"
        if self.cluster_id and hello.cluster_id != self.cluster_id:
            link.become_foreign(
                f"belongs to cluster {hello.cluster_id.hex()}, not {self.cluster_id.hex()}"
            )
            self._log.warning("ignoring %s: %s", link.address, link.reason)
            self._drop_target(link, now)
            if self.directory.all_foreign():
                self.wrong_cluster = self.describe()
                if self.table is None:  # the application supplied the id
                    self.wrong_cluster += (
                        "; check the endpoints, or update cluster_id if the cluster was restored "
                        "or recreated"
                    )
                for call in list(self.pending.calls):
                    self.pending.fail(call, WrongCluster(self.wrong_cluster))
            return link.reason
        self.cluster_id = hello.cluster_id
        self._principal = hello.principal
        self.allow_request_bytes(hello.request_bytes_max)
        if self.table is None and hello.table.partitions:
            self.table = self.table_type(hello.table)
        if self.table is None:
            return "is not part of a complete cluster yet"
        named = self.directory.learn(hello)
        # Closing the link loses no node, because `learn` has stored the address of every member.
        if mismatch := self.directory.identity_mismatch(link, hello):
            return mismatch
        link.become_ready(now)
        link.record_clock(hello.clock, now)
        for route in self._routes.values():
            self.rollbacks.record(route.group, route.revision)
        self.rollbacks.apply_to([link])
        self._log.info("connected to %s", link.address)
        for call in self.contact.queries:
            self.pending.succeed(call, None)
        self.contact.queries.clear()
        for route in self._routes.values():
            # Use the leader that the hello names, unless a probe's response is pending.
            if not route.trusted and not route.probe_sent_at:
                self.directory.suggest(route, named.get(route.group, ""), now)
            if route.target is None and route.has_work():
                route.search_at = now
        return None

    def broken(self, link: Link, reason: str, now: float) -> None:
        """Requeue the calls in flight on `link`, and fail the writes that are unsafe to resend."""
        if not link.unwanted:
            self.directory.names.refresh_soon(now)
        self._log_broken(link, reason)
        lost = link.become_idle(reason, now, self._jitter())
        self._drop_target(link, now)
        to_resend: list[Request] = []
        for call in lost:
            call.drop_carrier(link)
            if call.promise.done():
                continue
            if isinstance(call, CommandCall):
                call.uncertain = True
                if not call.repeatable:
                    self.pending.fail(call, response_lost(call, f"no session, {link.describe()}"))
                    continue
            self._log.debug("retrying %s, which %s did not answer", call.request, link.address)
            to_resend.append(call)
        requeue(to_resend)

    def _log_broken(self, link: Link, reason: str) -> None:
        if link.unwanted or self._is_closed:
            self._log.debug("closed the connection to %s", link.address)
        elif link.state is LinkState.READY:
            self._log.warning("lost the connection to %s: %s", link.address, reason)
        else:
            # A node that stays down causes only one warning.
            log = self._log.debug if link.failures else self._log.warning
            log("cannot connect to %s: %s", link.address, reason)

    def unauthenticated(self, reason: str) -> None:
        """Fail all pending calls after a rejected login, unless another node is connected and may
        still serve the client.
        """
        if not self.directory.is_reachable:
            self.pending.fail_all(Unauthenticated(reason), reason)

    def received(self, link: Link, frame: ServerFrame, now: float) -> None:
        """Raise `ProtocolViolation` if a response does not match its request."""
        if frame.HasField("hello"):
            link.suspect, link.received_at = False, now
            self._follow_leaders(self.directory.learn(frame.hello), now)
        else:  # an unsolicited hello may have waited for hours in the socket of an idle client
            link.record_clock(frame.clock, now)
        in_flight = link.in_flight
        live = self.pending.calls
        for replies in frame.replies[:]:  # slicing a repeated field is faster than iterating it
            if replies.group == PING_GROUP:
                link.ping_answered(now)
                continue
            link.suspect, link.received_at = False, now
            numbers, results = replies.ids[:], replies.results[:]
            if len(numbers) != len(results):
                raise ProtocolViolation(
                    "the node sent a response with different numbers of results and request ids"
                )
            # While a long query runs, the node sends empty responses to show that it is alive.
            if replies.waiting:
                self._record_waiting(link, replies.waiting, now)
            elif not numbers:
                self._keep_waiting(link, replies.group, now)
            if replies.revision < link.revisions_min.get(replies.group, 0):
                self._check_low_revision(link, replies)
            to_resend: list[Request] = []
            served: dict[Route, Request] = {}
            for number, result in zip(numbers, results, strict=True):
                call = in_flight.pop(number, None) or link.waiting.pop(number, None)
                if call is None:
                    raise ProtocolViolation(
                        f"the node responded to request {number}, which was never sent on this "
                        "connection"
                    )
                arm = result.WhichOneof("result")
                if arm == call.arm:
                    if call.route not in served:
                        served[call.route] = call
                        # Set these fields first. In a node's embedded client, `set_result` resumes
                        # the caller immediately, and the caller reads them.
                        call.route.term, call.route.revision = replies.term, replies.revision
                        call.route.commit = replies.commit
                    promise = call.promise
                    if not promise.done():
                        promise.set_result(call.decode(result))
                        live.pop(call, None)
                        if type(call) is CommandCall and call.session is not None:
                            call.session.answered(call.sequence, call.sent_at)
                    continue
                if arm != "error":
                    raise ProtocolViolation(
                        f"the node sent a result of type {arm}, which does not match the request's "
                        f"type {call.arm}"
                    )
                call.drop_carrier(link)
                if self._handle_rejection(call, link, result.error, now):
                    to_resend.append(call)
            # Measure only a call that is in flight on no other link, because `sent_at` is the time
            # of its latest attempt.
            if numbers and call is not None and call.carriers == (link,):
                link.round_trip = min(link.round_trip, now - call.sent_at)
            if to_resend:
                requeue(to_resend)
            for route, first in served.items():
                route.confirm(link, now)
                if route.leader != link.address and route.target is link and not route.any_replica:
                    route.leader = link.address
                    self._log.info("the leader of group %d is %s", route.group, link.address)
                if first.arm not in WAITING_ARMS:  # its wait would count as a delay of the response
                    route.record_log_time(link, replies.log_time, first.sent_at, now)
                if route.opening is not None and route.opening.promise.done():
                    self._session_opened(route, replies.log_time)

    def _check_low_revision(self, link: Link, replies: Replies) -> None:
        self.rollbacks.check(link, replies)
        if error := self.rollbacks.error:
            self.wrong_cluster = error
            self.pending.fail_all(WrongCluster(error), error)

    def _keep_waiting(self, link: Link, group: int, now: float) -> None:
        """Record that a long query is still running, so that it is not resent to another node."""
        for route in self._routes.values():
            if route.group == group and route.target is link:
                route.responded_at = now

    def _record_waiting(self, link: Link, numbers: Sequence[int], now: float) -> None:
        """Record that the queries `numbers` wait in the node of `link`."""
        self._waiting_links[link] = None
        lock_groups: set[int] = set()
        for number in numbers:
            call = link.in_flight.pop(number, None) or link.waiting.get(number)
            if call is None:  # an earlier part of the node's reply has answered it
                continue
            link.waiting[number] = call
            call.route.confirm(link, now)
            if call not in self.pending.calls:
                self.pending.withdrawn.append(call)
            elif call.arm == "await_turn":
                lock_groups.add(call.route.group)
        # A follower reports a new leader long before a silent one is noticed.
        for group in lock_groups:
            self.open_standby_links(group, now)

    def _follow_leaders(self, leaders: dict[int, str], now: float) -> None:
        """Resend the waiting queries whose group has another leader in `leaders`."""
        for link in self._waiting_links:
            for route in dict.fromkeys(call.route for call in link.waiting.values()):
                if route.target is link and leaders.get(route.group, link.address) != link.address:
                    self.directory.suggest(route, leaders[route.group], now)
        self._review_waits(now)

    def _review_waits(self, now: float) -> set[Request]:
        """Resend the waiting queries of silent nodes and former leaders, and return the others."""
        waiting: set[Request] = set()
        self._waiting_links = {link: None for link in self._waiting_links if link.waiting}
        for link in self._waiting_links:
            is_silent = now >= link.received_at + WAITING_SILENCE_SECONDS
            lost = [
                call
                for call in link.waiting.values()
                if is_silent or (call.route.trusted and call.route.target is not link)
            ]
            if lost:
                link.end_waits(set(lost))
                requeue(lost)
            waiting.update(link.waiting.values())
        return waiting

    def tick(self, now: float) -> None:
        """Queue the retries that are due, fail overdue calls, and switch away from silent nodes."""
        for call in self._retries.due(now):
            call.route.requeue([call])
        if now < self._next_sweep:
            return
        self._next_sweep = now + SWEEP_SECONDS
        overdue: list[Request] = []
        unanswered: set[Route] = set()
        slow: list[Request] = []
        waiting = self._review_waits(now)
        for call in self.pending.calls:
            if call.deadline <= now:
                overdue.append(call)
            if call in waiting:
                continue
            route = call.route
            if route.is_spread:
                is_old = now - call.sent_at > SILENCE_SECONDS
                if call.carriers and (is_old or call.carriers[-1].is_silent(now)):
                    slow.append(call)
            elif call.carriers and now - call.sent_at > _silence_max(route):
                if route.target in call.carriers:
                    unanswered.add(route)
                elif route.trusted and call.repeatable and not call.promise.done():
                    # A former leader may never answer, for example if its disk is stuck.
                    route.requeue([call])
        self._balancer.requeue_from_silent(slow, now)
        for call in overdue:
            target = call.route.target
            reachable = (
                call.route.trusted and target is not None and target.state is LinkState.READY
            )
            self.pending.fail(call, failure_at_deadline(call, self.describe(), reachable))
        for route in self._routes.values():
            route.discard_completed()
            is_ignored = not route.is_spread and route.is_ignored(now, _silence_max(route))
            self._review_target(route, is_ignored or route in unanswered, now)
        self._to_ping = self.directory.check_streams(now)
        for link in self.directory.forget():
            self._drop_target(link, now)

    def stalled(self, since: float, now: float) -> None:
        """Extend all deadlines, because the event loop was blocked from `since` to `now`."""
        self.pending.extend(since, now)

    # --- Sending ---

    def flush(self, now: float) -> Iterator[tuple[Link, bytes]]:
        """Yield the serialized messages to send now. Requests for the same node are combined."""
        if self.pending.withdrawn:
            withdrawn, self.pending.withdrawn = self.pending.withdrawn, []
            yield from withdrawal_frames(withdrawn)
        packer = Packer()
        for route in filter(Route.has_work, self._routes.values()):
            for link in self._links_for(route, now):
                frame = next_frame(route, link, now, self._prepare, self._next_sweep)
                if frame is None:
                    break
                if full := packer.add(link, frame):
                    yield link, full
                if route.is_probing:
                    # The probe also goes to a healthy node, in case this node has not recovered.
                    route.requeue([link.in_flight[link.last_id]])
        yield from packer.rest()
        while self._to_ping:
            link = self._to_ping.pop()
            link.is_pinged = True
            yield link, PING

    def _links_for(self, route: Route, now: float) -> Iterator[Link]:
        """Yield connections for the requests in `route` while any are queued and a node is usable.
        After each, the caller must send some of the requests.
        """
        if route.is_spread:
            for link in self._balancer.to_dial(route, now):
                self._dial(link, now)
            yield from self._balancer.divide(route, now)
        while route.has_work() and (target := self._ready_target(route, now)) is not None:
            yield target

    def _ready_target(self, route: Route, now: float) -> Link | None:
        """Return the route's target if it can be used now. Choose and dial one if necessary."""
        target = route.target
        if target is None:
            if now < route.search_at:
                return None
            # Only the first search starts at the recorded leader, which may have failed since.
            hint = "" if route.any_replica or route.targeted_at else self.leader_of(route.group)
            target = self.directory.find_target(route, hint, now)
            if target is None:
                return None
        if target.state is LinkState.READY:
            # The requests of `contact` need only the connection, and are never sent.
            return None if target.congested or route is self.contact else target
        if target.state is LinkState.IDLE:
            self._dial(target, now)
        return None

    def _dial(self, link: Link, now: float) -> None:
        link.become_opening(now)
        self._to_open.append(link)

    def _prepare(self, call: CommandCall, now: float) -> bool:
        """Serialize `call`, with the next sequence number if sessions are used. Return False if
        the call must wait for its session to open or to accept more writes.
        """
        if not self.has_sessions:
            call.encode_alone(repeatable=False)
        else:
            route = call.route
            session = route.session
            if session is None or not session.usable(now):
                self._open_session(route, call)
                return False
            if not session.has_capacity():
                return False
            call.encode_with(session)
        return True

    # --- Sessions ---

    def _open_session(self, route: Route, waiting: CommandCall) -> None:
        if route.opening is not None:
            return
        route.opening = session_opening(waiting)
        self.pending.calls[route.opening] = None
        route.requeue([route.opening])  # at the front, because the other writes need the session

    def _session_opened(self, route: Route, log_time: int) -> None:
        assert route.opening is not None, "no session was being opened"
        route.session = opened_session(route.opening, self._principal, log_time)
        route.opening = None

    def _drop_session(self, route: Route, session: ClientSession) -> None:
        if route.session is session:
            route.session = None
        if not session.expired:
            self.pending.expire(session)

    # --- Rejections ---

    def _handle_rejection(self, call: Request, link: Link, error: wire.Error, now: float) -> bool:
        """Return whether to resend `call` immediately."""
        self._log.debug("%s rejected %s: %s", link.address, call.request, code_name(error.code))
        route = call.route
        if route.target is link:
            route.probe_sent_at = 0.0
        if isinstance(call, CommandCall) and call.is_withdrawn and error.code == wire.BUSY:
            # This confirms the withdrawal. A node's backend counts the call as in flight until now.
            self.pending.fail(call, from_wire(error))
            return False
        if _may_release_sequence(call, error):
            # Otherwise the delayed writes would fill the session's window (see `session.py`).
            call.start_over(error)
        match error.code:
            case wire.NOT_LEADER | wire.UNAVAILABLE | wire.WRONG_GROUP | wire.UNCERTAIN:
                self.directory.redirect(route, link, error, now)
                if _is_follower_read(call) and not call.queued:
                    call.route = self.route(route.group)  # leave the read to the leader
                return self._rejected_by_node(call, link, error)
            case wire.BUSY if call.attempts and route.silent(now, SILENCE_SECONDS):
                # A node with a stuck disk fills up and returns only BUSY, while other nodes could
                # serve the request or lead.
                self.directory.redirect(route, link, error, now)
                self._retries.add(call, error, now)
            case wire.DISK_FULL if isinstance(call, CommandCall) and not (
                call.maybe_applied or (call.waits_for_space and self.waits_for_space(error))
            ):
                # A write that may have been applied is retried instead, to learn its outcome.
                route.confirm(link, now)
                self.pending.fail(call, from_wire(error))
            case wire.BUSY | wire.DISK_FULL | wire.WINDOW_EXCEEDED:
                self._retries.add(call, error, now)
            case wire.TOO_STALE:
                self.directory.redirect(route, link, error, now)
                self._retries.add(call, error, now)
            case wire.FUTURE_REVISION if _is_optimistic(call):
                # A new leader has not yet applied all entries of its predecessor.
                self._retries.add(call, error, now)
            case wire.FUTURE_REVISION if route.any_replica and not _is_follower_read(call):
                # This replica lags, and another one may have reached the revision.
                self.directory.redirect(route, link, error, now)
                self._retries.add(call, error, now)
            case wire.LOCKED if call.waits_for_locks and not call.promise.done():
                route.confirm(link, now)
                call.start_over(error)
                self._retries.add(call, error, now)
            case _ if _hides_outcome(call, error):
                self.pending.fail(call, response_lost(call, error.message))
            case wire.LIMIT_EXCEEDED if _is_session_full(call, error):
                call.start_over(error)  # the new attempt acknowledges the results received so far
                self._retries.add(call, error, now)
            case wire.UNAUTHENTICATED:
                # Auth was enabled or the password changed. A new stream logs in again.
                link.unwanted = True
                self._retries.add(call, error, now)
            case wire.SESSION_EXPIRED if isinstance(call, CommandCall) and call.session:
                self._drop_session(route, call.session)
                return self._retry_without_session(call)
            case wire.STALE_SEQUENCE if isinstance(call, CommandCall) and not call.promise.done():
                # This client has not acknowledged the write, so another one uses the session.
                if call.session is not None:
                    self._drop_session(route, call.session)
                route.confirm(link, now)
                self.pending.fail(call, from_wire(error))
            case _:
                route.confirm(link, now)
                self.pending.fail(call, from_wire(error))
        return False

    def _retry_without_session(self, call: CommandCall) -> bool:
        """Prepare to resend `call` after its session has expired, and return True. Return False if
        the call is finished or had to fail.
        """
        if call.promise.done():
            return False
        if call.maybe_applied:
            # Without the session, the cluster cannot detect a duplicate.
            self.pending.fail(call, response_lost(call, "its session has expired"))
            return False
        call.leave_session()
        return True

    def _rejected_by_node(self, call: Request, link: Link, error: wire.Error) -> bool:
        """Handle an `error` from a node that cannot serve the group. Return whether to resend
        `call`.

        A write that may have been applied fails, unless a duplicate is detectable or harmless.
        """
        if call.promise.done():
            return False
        call.rejection = error
        # UNCERTAIN means that the node appended the write to its log and then lost the leadership,
        # so the write may still be applied. With any other code, nothing was appended.
        if isinstance(call, CommandCall) and error.code == wire.UNCERTAIN:
            call.uncertain = True
            if not call.repeatable:
                reason = f"no session, {link.address} lost the leadership"
                self.pending.fail(call, response_lost(call, reason))
                return False
        # Do not resend while another attempt is in flight to a responsive node.
        return all(carrier.suspect for carrier in call.carriers)

    def _review_target(self, route: Route, has_overdue: bool, now: float) -> None:
        """Search for another target if the current one is slow to connect or has stopped
        responding.
        """
        target = route.target
        if target is None:
            return
        if target.state is LinkState.OPENING:
            if route.has_work() and now - target.changed_at > PROBE_SECONDS:
                # Delay the search if the connection opens very slowly, because other nodes would
                # probably name the same leader again. `opened` ends the delay.
                route.search(now + target.overload_delay(now))
            return
        probe_lost = not route.trusted and 0.0 < route.probe_sent_at < now - PROBE_SECONDS
        is_held_up = has_overdue or (probe_lost and route.has_work())
        if is_held_up and route.silent(now, _silence_max(route)):
            if not target.suspect:
                self._log.warning("%s does not respond; trying other nodes", target.address)
            # The client cannot distinguish a slow node from a failed one. Switching is safe in both
            # cases, because only requests that are safe to repeat are resent.
            target.mark_suspect(now)
            route.search(now)
            route.requeue(
                [
                    call
                    for call in target.in_flight.values()
                    if call.route is route and not call.promise.done() and call.repeatable
                ]
            )

    def _drop_target(self, link: Link, now: float) -> None:
        for route in self._routes.values():
            route.rejections.pop(link, None)
            if route.target is link:
                route.search(now)


def _works_at_any_level(call: Request) -> bool:
    """Return whether `call` is a plain read, or a request to the catalog other than a freeze. An
    operator needs those to back up and upgrade an old cluster.
    """
    is_plain_read = isinstance(call, QueryCall) and call.request in ("get", "range")
    return is_plain_read or (call.route.group == CATALOG_GROUP and call.request != "freeze")


def _hides_outcome(call: Request, error: wire.Error) -> bool:
    """Return whether another copy of the rejected write `call` may have been applied."""
    if not isinstance(call, CommandCall) or not call.maybe_applied:
        return False
    if error.code == wire.LEASE_NOT_FOUND:
        # Without a session, the retry of a successful revocation gets this error.
        return call.session is None and call.arm == "lease_revoke"
    if error.code == wire.FROZEN:
        # Only a session or a request id finds the result of a copy from before the freeze. A
        # repeated `decide` finds the stored outcome.
        has_request_id = call.batch.submissions[0].HasField("request")
        return call.session is None and not has_request_id and call.arm != "decide"
    # Sessions do not store these errors, so a retry can get one although an earlier copy was
    # applied. For example, the user may have lost the permission in between.
    if error.code == wire.RANGE_TOO_LARGE:
        return error.message.startswith(TOO_FULL_FOR_RANGE)
    return error.code in (wire.LIMIT_EXCEEDED, wire.REQUEST_IDS_FULL, wire.PERMISSION_DENIED)


def _is_session_full(call: Request, error: wire.Error) -> bool:
    """Return whether `call` was rejected because its session stores too many results."""
    return error.rule == "session_bytes_max" and not call.promise.done()


def _may_release_sequence(call: Request, error: wire.Error) -> bool:
    """Return whether `call` cannot have been applied, and was rejected because keys with a TTL are
    written faster than they expire.
    """
    return (
        error.rule == EXPIRY_LAG
        and isinstance(call, CommandCall)
        and not (call.maybe_applied or call.promise.done())
    )


def _is_follower_read(call: Request) -> bool:
    return not isinstance(call, CommandCall) and call.query.any_replica


def _is_optimistic(call: Request) -> bool:
    """Return whether `call` is a transaction's read, which the leader serves without confirming its
    leadership.
    """
    return not isinstance(call, CommandCall) and call.query.consistency == wire.Query.OPTIMISTIC


def _silence_max(route: Route) -> float:
    """Return the seconds without a response after which the target of `route` is suspect."""
    round_trip = 0.0 if route.target is None else route.target.round_trip
    # A probe can be a write. Its commit then costs a second round trip, between the nodes.
    return SILENCE_SECONDS + round_trip if route.trusted else PROBE_SECONDS + 2 * round_trip
