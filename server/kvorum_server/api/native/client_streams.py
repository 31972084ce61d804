"""Logic shared by all streams between a node and its clients: stream ids, the handshake, connection
limits and backpressure.

A node identifies a client by the id of its stream. Request streams (``request_streams.py``) and
watch streams (``watch_streams.py``) therefore get their ids from the same counter.

A node sends its hello (``hello.py``) after it has validated the client's. When the node's hello
changes, a request stream gets the new one immediately, and a watch stream with its next frame.
Both get a hello immediately if their token is replaced.
"""

from collections import Counter, deque
from collections.abc import Callable
from typing import Final

from kvorum_proto.command_pb2 import UNAUTHENTICATED, UNAVAILABLE, Error
from kvorum_proto.kv_pb2 import ClientFrame, EncodedServerFrame, ServerHello, WatchFrame
from kvorum_server.auth.tokens import Identity
from kvorum_server.auth.user_limits import UNPRIVILEGED_CONNECTIONS_MAX, exceeded_limit
from kvorum_server.config.options import Config
from kvorum_server.events import BackpressureOff, BackpressureOn, Disconnected, Event
from kvorum_server.multigroup.access import Access
from kvorum_server.transport.frame_stream import QueuedStream
from kvorum_server.transport.http2.budgets import ReplyBudget
from kvorum_server.transport.remote_caller import RemoteCaller

WIRE_VERSION: Final = 1
CLIENT_MESSAGE_BYTES_MAX: Final = 8 * 1024 * 1024
"""The hard limit on a frame from a client."""
FRAME_BYTES_MAX: Final = 1024 * 1024
"""The target size of a frame to a client."""
FRAME_LIST_MAX: Final = 1 << 14
"""The maximum length of a list in a frame: of its batches, of the requests in one batch, or of its
watches.
"""
FRAME_REQUESTS_MAX: Final = 1 << 17
"""The maximum number of requests in one frame. The client library never sends more, because it
starts a new frame at 1 MiB.
"""

CONGESTION_DIVISOR: Final = 4
"""A client's queries and watches are paused when its *outbox*, the queue of unsent replies, exceeds
``client_outbox_bytes_max`` divided by this number.
"""

CALLERS_KEPT: Final = 1000
"""The number of closed streams whose callers are kept, for the audit records of their last
requests.
"""

NEVER: Final = 1 << 64
"""The next expiry while no stream has a token."""

NO_VERSION: Final = -1
"""The version of the partition table for a client that has none yet. It is not 0, because a node
without a cluster reports 0.
"""


class BadFrame(ValueError):
    """A client sent a malformed frame, or a frame that is not allowed on its stream."""


class TooManyStreams(Exception):
    """A client connection limit has been reached."""


class ClientStreams:
    """The open client streams of a node. `hello` returns the node's current hello."""

    def __init__(
        self,
        *,
        config: Config,
        post: Callable[[Event], None],
        hello: Callable[[], ServerHello],
        access: Access,
    ) -> None:
        self.access = access
        self._checked_version = access.version
        self.config = config
        self.streams_max = config.client_calls_max
        """The limit on streams. Outside the simulator, the node replaces this default with a value
        that depends on the limit on open files.
        """
        self.post = post
        self.hello = hello
        self.replies = ReplyBudget(
            bytes_max=config.replies_bytes_max,
            connection_bytes_max=config.client_outbox_bytes_max // CONGESTION_DIVISOR,
        )
        """The budget of ``replies_bytes_max``, which gRPC replies share with these streams."""
        self._encoded_hello: ServerHello | None = None
        self._frame_end = b""
        self._last_number = 0
        self._greeted: dict[int, int | None] = {}
        """The user number, or None without auth, of each stream that `greet` has counted."""
        self._by_user: Counter[int | None] = Counter()
        self._callers: dict[int, RemoteCaller] = {}
        self._disconnected: deque[int] = deque()
        self._expiries: dict[int, tuple[int, Callable[[], None]]] = {}
        """The log time at which each stream's token expires, and the callback for that time."""
        self._next_expiry = NEVER

    def __len__(self) -> int:
        """Return the number of streams from other processes whose hello has arrived."""
        return len(self._greeted)

    def open(self, caller: RemoteCaller) -> int:
        self._last_number += 1
        self._callers[self._last_number] = caller
        return self._last_number

    def caller_of(self, number: int) -> RemoteCaller | None:
        """Return the caller of the stream `number`, or None if the stream closed long ago."""
        return self._callers.get(number)

    def frame_end(self) -> bytes:
        """Return the encoded fields of a ``ServerFrame`` that identify the node and its table."""
        hello = self.hello()
        if hello is not self._encoded_hello:  # each change creates a new message
            self._encoded_hello = hello
            self._frame_end = EncodedServerFrame(
                table_version=hello.table.version, cluster_id=hello.cluster_id, member=hello.member
            ).SerializeToString()
        return self._frame_end

    def accounts_changed(self) -> bool:
        """Return whether the users, roles or auth state have changed since the last call."""
        before = self._checked_version
        self._checked_version = self.access.version
        return before != self._checked_version

    def expire_at(self, number: int, log_time: int, check: Callable[[], None]) -> None:
        """Schedule `check` for the `log_time` at which the token of the stream `number` expires."""
        self._expiries[number] = log_time, check
        self._next_expiry = min(self._next_expiry, log_time)

    def expire_tokens(self) -> None:
        """Recheck the streams whose login token is due to expire. Called periodically."""
        now = self.access.log_time
        if now < self._next_expiry:
            return
        expired = [number for number, (end, _) in self._expiries.items() if end <= now]
        for _, check in [self._expiries.pop(number) for number in expired]:
            check()
        self._next_expiry = min((end for end, _ in self._expiries.values()), default=NEVER)

    @property
    def usage(self) -> tuple[int, int]:
        return len(self._greeted), self.streams_max

    def greet(self, number: int, identity: Identity | None) -> None:
        """Count a stream whose hello has arrived against the node's and the user's limits, or raise
        TooManyStreams.
        """
        if self._callers[number].is_in_process:
            return  # it needs no file, and the backend limits the calls that it carries
        limit = self.streams_max
        permissions = self.access.known_permissions(identity)
        user = None if identity is None else identity.number
        own_max = 0 if permissions is None else self.config.user_connections_max
        reason = "user_connections_max"
        if permissions is not None and permissions.is_empty:
            own_max = max(1, min(own_max or limit, limit // 4, UNPRIVILEGED_CONNECTIONS_MAX))
            reason = "the limit for a user without permissions"
        exceeded = exceeded_limit(
            len(self._greeted),
            limit,
            self._by_user[user],
            own_max,
            is_administrator=permissions is not None and permissions.is_administrator,
        )
        if exceeded == "total":
            raise TooManyStreams(
                f"this node has reached its limit of {limit} clients; close unused clients, or "
                "raise client_connections_max and the limit on open files"
            )
        if exceeded == "user":
            raise TooManyStreams(
                f"this user has reached the limit of {own_max} connections to this node "
                f"({reason}); close unused clients"
            )
        self._greeted[number] = user
        self._by_user[user] += 1

    def close(self, number: int) -> None:
        """Unregister a stream, and have the replicas release its queries and watches."""
        if number in self._greeted:
            user = self._greeted.pop(number)
            self._by_user[user] -= 1
            if not self._by_user[user]:
                del self._by_user[user]
        self._expiries.pop(number, None)
        self._disconnected.append(number)
        if len(self._disconnected) > CALLERS_KEPT:
            del self._callers[self._disconnected.popleft()]
        self.post(Disconnected(number))

    def check_hello(self, frame: ClientFrame | WatchFrame) -> None:
        """Raise BadFrame unless `frame`, the first of its stream, has a valid hello."""
        if not frame.HasField("hello"):
            raise BadFrame("the first frame of a stream must carry a hello (the handshake message)")
        if frame.hello.wire_version != WIRE_VERSION:
            raise BadFrame(
                f"the client uses wire version {frame.hello.wire_version}, but this node supports "
                f"only version {WIRE_VERSION}: use a client of the server's version"
            )
        if frame.hello.namespace or frame.hello.credential:
            raise BadFrame(
                "the client set the field 'namespace' or 'credential' in its handshake message, "
                "but the server does not support namespaces or credentials in that message; use a "
                "client library that leaves both fields empty, such as kvorum's own"
            )
        ours = self.hello().cluster_id
        if ours and frame.hello.cluster_id not in (b"", ours):
            raise BadFrame(
                f"the client expects cluster {frame.hello.cluster_id.hex()}, but this node belongs "
                f"to cluster {ours.hex()}; check the endpoints"
            )


class ClientStream[Item](QueuedStream[Item]):
    __slots__ = (
        "_caller",
        "_is_congested",
        "_sent_version",
        "_streams",
        "_token",
        "_unsent_token",
        "auth_error",
        "bytes_max",
        "identity",
        "number",
    )

    def __init__(self, streams: ClientStreams, caller: RemoteCaller) -> None:
        super().__init__()
        self.number = streams.open(caller)
        self._caller = caller
        self._token = caller.token
        self._unsent_token: tuple[str, int] | None = None
        """The replacement of the client's token, with its lifetime in seconds."""
        self.identity: Identity | None = None
        """The user at the time of the hello. None if auth was disabled then, or if the client must
        reconnect and log in again.
        """
        self.auth_error: Error | None = None
        """The error with which the stream ended because its credentials became invalid."""
        self.bytes_max = streams.config.client_outbox_bytes_max
        self._streams = streams
        self._is_congested = False
        self._sent_version: int | None = None
        """The version of the partition table that the client has, or None before its hello."""

    @property
    def is_greeted(self) -> bool:
        return self._sent_version is not None

    def revalidate(self) -> None:
        """End the stream if a change of the accounts has invalidated its token or its user."""
        if not self.is_greeted:
            return
        if self.identity is not None:
            self._check_token()
        rejection = self._streams.access.check_capability(self.identity, capability=None)
        if rejection is None or rejection.code != UNAUTHENTICATED or self.auth_error is not None:
            return
        if self.identity is None:
            # The stream predates auth. Do not fall back to the user in its certificate, because the
            # client may have another user's password that it has not sent yet.
            self._ask_to_reconnect("auth was enabled; connect again")
        else:
            self.auth_error = rejection
            self.close()

    def renew_token(self, token: str) -> None:
        """Continue with `token` if it identifies the stream's user.

        Any other token is ignored, because this node may not know its signing key yet.
        """
        if self.identity is not None and self._streams.access.identify("", token) == self.identity:
            self._token = token
            self._check_token()

    def _check_token(self) -> None:
        """Replace the token if its key is retired, and end the stream if the token is invalid.
        Otherwise check again when the token expires.
        """
        access = self._streams.access
        if self.identity is not None and (reissued := access.reissue(self.identity, self._token)):
            self._token = reissued[0]
            self._unsent_token = reissued
            self.request_write()
        end = access.token_end(self._token)
        if isinstance(end, Error):
            self._ask_to_reconnect(end.message)
        elif end is not None:
            self._streams.expire_at(self.number, end, self._check_token)

    def _ask_to_reconnect(self, reason: str) -> None:
        """End the stream with UNAVAILABLE, so that the client reconnects and logs in again."""
        self.identity = None
        self.auth_error = Error(code=UNAVAILABLE, message=reason)
        self.close()

    def greet(self, frame: ClientFrame | WatchFrame) -> None:
        """Accept the hello in `frame`, or raise BadFrame or TooManyStreams."""
        self._streams.check_hello(frame)
        found = self._streams.access.identify(self._caller.names.user, self._token)
        self._streams.greet(self.number, None if isinstance(found, Error) else found)
        self._sent_version = NO_VERSION
        if isinstance(found, Error):  # the accounts have changed since the stream was opened
            self._ask_to_reconnect(found.message)
        elif found is not None:
            self.identity = found
            self._check_token()
        self.request_write()

    def take_changed_hello(self) -> ServerHello | None:
        """Return the node's hello if the client lacks the current table or token, or None."""
        hello = self._streams.hello()
        if self._sent_version == hello.table.version and self._unsent_token is None:
            return None
        self._sent_version = hello.table.version
        unsent_token, self._unsent_token = self._unsent_token, None
        identity = self.identity
        if identity is None:
            return hello
        own = ServerHello()
        own.CopyFrom(hello)
        own.principal = identity.number
        if unsent_token is not None:
            own.token, own.token_seconds = unsent_token
        return own

    def check_backlog(self, bytes_max: int) -> None:
        """Pause the client's queries and watches if more than `bytes_max` bytes are queued."""
        if self.waiting_bytes > bytes_max and not self._is_congested:
            self._is_congested = True
            self._streams.post(BackpressureOn(self.number))

    def written(self) -> None:
        """Resume the client's queries and watches, because the queued data has been sent."""
        if self._is_congested:
            self._is_congested = False
            self._streams.post(BackpressureOff(self.number))

    def end(self) -> None:
        self._streams.close(self.number)


def check_size(data: bytes) -> None:
    if len(data) > CLIENT_MESSAGE_BYTES_MAX:
        raise BadFrame(f"the frame has {len(data)} bytes; the limit is {CLIENT_MESSAGE_BYTES_MAX}")


def check_length(length: int, noun: str, limit: int = FRAME_LIST_MAX) -> None:
    if length > limit:
        raise BadFrame(f"the frame has {length} {noun}; the limit is {limit}")
