"""Authorizes one client's requests to one group."""

from collections.abc import Callable, Iterable

from kvorum_proto.command_pb2 import UNAVAILABLE, Error, Query, Range, Result, Submission
from kvorum_server.auth.permission_checks import (
    authorize_catalog_command,
    authorize_command,
    authorize_query,
    may_renew,
)
from kvorum_server.auth.permissions import Permissions
from kvorum_server.auth.subjects import EVERYTHING, spans_recipes
from kvorum_server.auth.user_limits import UNSTORED_SESSION
from kvorum_server.config.options import UINT64_MAX, Config
from kvorum_server.types import CATALOG_GROUP, GroupId


class Authorizer:
    """Applies a user's permissions and limits.

    `number` is the user's numeric id. `keys_of_lease` returns the keys attached to a lease.
    `denied` is called for each denied request. `password_owner` is the user's own name if the user
    has a password, and so may change it without further permissions.

    Unless `is_current`, this node's accounts may be stale. A denial is then returned as a retryable
    error, except for a stale read.
    """

    __slots__ = (
        "_config",
        "_denied",
        "_group",
        "_is_current",
        "_keys_of_lease",
        "_number",
        "_password_owner",
        "_permissions",
    )

    def __init__(
        self,
        permissions: Permissions,
        number: int,
        group: GroupId,
        keys_of_lease: Callable[[int], Iterable[bytes]],
        denied: Callable[[Submission | Query, Error], None],
        config: Config,
        password_owner: str = "",
        is_current: bool = True,
    ) -> None:
        self._is_current = is_current
        self._config = config
        self._password_owner = password_owner
        self._number = number
        self._denied = denied
        self._permissions = permissions
        self._group = group
        self._keys_of_lease = keys_of_lease

    def mask_forbidden_leases(self, submission: Submission) -> bool:
        """In a keep-alive command, replace each lease that the user may not renew with 0, so that
        the others are still renewed. Return whether any was replaced.
        """
        leases = submission.lease_keep_alive.leases
        kept = [
            lease if may_renew(self._permissions, lease, self._keys_of_lease) else 0
            for lease in leases
        ]
        if kept == leases:
            return False
        leases[:] = kept
        return True

    def user_to_log(self, submission: Submission) -> int:
        """Return the user id to store with `submission` in the group's log."""
        # The state machine lets a user revoke only its own leases. A user that can write all keys
        # may revoke any lease, so the command is logged without a user.
        if submission.HasField("lease_revoke") and self._permissions.may_write(*EVERYTHING):
            return 0
        return self._number

    def set_author(self, submission: Submission) -> None:
        """Record the user in a lease revocation, for which :meth:`user_to_log` may return 0."""
        submission.author = self._number

    def set_limits(self, submission: Submission) -> bool:
        """Replace any limits in `submission` with the user's limit on sessions or leases, which the
        state machine enforces. Return whether the command was changed.
        """
        config = self._config
        is_administrator = self._permissions.is_administrator
        had_limits = submission.HasField("limits")
        if had_limits:
            submission.ClearField("limits")
        if submission.HasField("session_open"):
            submission.limits.sessions_max = min(config.user_sessions_max, UINT64_MAX)
            submission.limits.is_administrator = is_administrator
        elif config.user_leases_max and not is_administrator and _may_grant_lease(submission):
            submission.limits.leases_max = min(config.user_leases_max, UINT64_MAX)
        else:
            return had_limits
        return True

    def drop_session(self, submission: Submission) -> bool:
        """Remove a read-only user's placeholder session id, which would fail the command. Return
        whether there was one.
        """
        # Sessions deduplicate retried commands, but a read-only user's commands are safe to repeat.
        # If the user has gained write permission in the meantime, keep the placeholder. The command
        # then fails with an expired session, and the client opens a real session.
        if submission.session != UNSTORED_SESSION or self._permissions.needs_session:
            return False
        submission.session = submission.sequence = submission.acknowledged_below = 0
        return True

    def unstored_session(self, submission: Submission) -> bytes | None:
        """Return the encoded reply with a placeholder id if a read-only user opens a session. No
        session is stored, because only writes need one. Return None for any other request.
        """
        if self._permissions.needs_session or not submission.HasField("session_open"):
            return None
        result = Result()
        result.session_open.session = UNSTORED_SESSION
        result.session_open.idle_ms = self._config.session_idle_ms
        result.session_open.window = self._config.session_window
        return result.SerializeToString()

    def command(self, submission: Submission) -> Error | None:
        """Return an error if the user may not run this client command, or None."""
        if self._group == CATALOG_GROUP:
            change = submission.set_password
            # A user may replace its own password. A user that has only a certificate may not add a
            # password, because the password would outlive the certificate.
            if change.name and change.name == self._password_owner and change.HasField("password"):
                return None
            error = authorize_catalog_command(self._permissions, submission)
        else:
            error = authorize_command(self._permissions, submission, self._keys_of_lease)
        if error is not None:
            self._denied(submission, error)
            if not self._is_current:
                return unconfirmed(error.message)
        return error

    def query(self, query: Query) -> Error | None:
        """Return an error if the user may not run `query`, and None otherwise.

        If `query` lists locks or queues and the user may read only some keys, it is not denied, but
        changed to return only those that the user may read.
        """
        error = authorize_query(self._permissions, query, self._keys_of_lease)
        if error is not None:
            if self._permissions.reads and _lists_recipes(query.range):
                query.range.readable_bounds[:] = self._permissions.reads
                return None
            self._denied(query, error)
            if not self._is_current and query.consistency != Query.STALE:
                return unconfirmed(error.message)
        return error


def unconfirmed(reason: str) -> Error:
    """Return the retryable error for a rejection that newer accounts could reverse."""
    message = f"this node's permission data may be stale ({reason}); try another node"
    return Error(code=UNAVAILABLE, message=message)


def _lists_recipes(query: Range) -> bool:
    # A count ignores `readable_bounds`, so it would include recipes that the user may not read.
    return not (query.count_only or query.with_total) and spans_recipes(query.key, query.range_end)


def _may_grant_lease(submission: Submission) -> bool:
    arm = submission.WhichOneof("command")
    if arm == "put":
        return submission.put.ttl_ms > 0
    return arm in ("lease_grant", "txn", "claim")
