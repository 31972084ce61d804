"""The methods of `AsyncClient` that manage leases by id, for operators and for manual renewal."""

import asyncio
import contextlib
from collections.abc import Collection, Sequence
from dataclasses import replace

from kvorum._core.results import LEASE, LEASE_GRANT, LEASE_KEEP_ALIVE, LEASE_REVOKE, LEASES, Decoder
from kvorum._errors import KvorumError, LeaseNotFound
from kvorum._io.caller import Caller, first_error, partly_applied
from kvorum._kv.key_value import KeyValue
from kvorum._kv.leases.lease_keeper import (
    MANAGED_LEASE_MIN,
    SHOWN_LEASE_BITS,
    wait_for_key_deletion,
)
from kvorum._kv.reading import allow_staleness
from kvorum._operations import as_int64, as_key, as_ttl_ms, as_whole
from kvorum._types import Bytes, Duration
from kvorum._types.coordination import LeaseInfo
from kvorum_proto.command_pb2 import CommandBatch, Query, Submission

KEYS_PER_PAGE = 1000


class LeaseMethods(KeyValue):
    async def grant_lease(
        self, ttl: Duration, *, lease: int = 0, timeout: Duration | None = None
    ) -> int:
        """Grant a lease in every partition. The caller renews it with `keep_alive`.

        Args:
            ttl: The time to live in seconds.
            lease: The id, or 0 for a random one. Choose an id below `2**53`; see `keep_alive`.
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Returns:
            The id of the lease.

        Raises:
            LeaseExists: The id is in use.
            UnknownOutcome: Some partitions may have granted the lease. Grant one with another id;
                this one expires after `ttl`.

        Example::

            lease = await kv.grant_lease(ttl=10)
            await kv.put("worker/1", "busy", lease=lease)
            assert (await kv.get("worker/1")).lease == lease
        """
        command = Submission()
        if as_int64(lease, "lease") == 0:
            lease = _new_id(self._caller)
        command.lease_grant.lease = lease
        command.lease_grant.ttl_ms = as_ttl_ms(ttl)
        request = _Broadcast(self._caller, timeout)
        granted, errors = await request.send(command, LEASE_GRANT)
        if not errors:
            await request.renew_if_late(command, granted)
            return lease
        error = first_error(errors)
        # Undo the grant. Otherwise it could revive a lease with the same id that has ended in some
        # partitions and still exists in the others.
        if granted and not await request.revoke(lease, granted):
            raise partly_applied(
                f"could not grant lease {lease} (do not use it; grant a new lease with another "
                "id): only some of the partitions granted it",
                error,
            ) from error
        raise error

    async def keep_alive(self, lease: int, *, timeout: Duration | None = None) -> float:
        """Renew a lease once.

        A lease from `grant_lease` has a copy in every partition. If one copy has expired or was
        revoked, this method revokes the other copies.

        `Lease` objects and locks use ids of `2**53` and above, and their leases exist in only some
        partitions. For such an id, this method renews the copies that exist and revokes none.

        Args:
            lease: The id of the lease.
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Returns:
            The number of seconds until the lease expires.

        Raises:
            LeaseNotFound: The lease has expired or was revoked.
            UnknownOutcome: Some partitions did not confirm the renewal. Retry the call.

        Example::

            lease = await kv.grant_lease(ttl=10)
            assert await kv.keep_alive(lease) == 10
        """
        command = Submission()
        command.lease_keep_alive.leases.append(as_int64(lease, "lease"))
        request = _Broadcast(self._caller, timeout)
        results, errors = await request.send(command, LEASE_KEEP_ALIVE)
        renewed = {group: ttl_ms for group, (ttl_ms,) in results.items() if ttl_ms}
        if 0 < len(renewed) < len(results) and await request.needs_all_groups(lease, renewed):
            await request.revoke(lease, renewed)  # if this fails, the rest expires after its ttl
            raise LeaseNotFound(
                f"lease {lease} has expired or was revoked in some partitions; grant a new one"
            )
        if errors:
            error = first_error(errors)
            problem = (
                f"lease {lease} may still expire, so retry the renewal: the lease was renewed in "
                "only some of the partitions"
            )
            raise partly_applied(problem, error) if renewed else error
        if not renewed:
            raise LeaseNotFound(f"there is no lease {lease}; it has expired or was revoked")
        return min(renewed.values()) / 1000

    async def revoke_lease(self, lease: int, *, timeout: Duration | None = None) -> int:
        """Revoke a lease and delete its keys.

        Keys are usually deleted immediately. Some deletions are delayed if the lease has thousands
        of keys, or if a transaction or a backup has locked a key. This method waits for the delayed
        deletions. If `timeout` passes first, the method returns normally, and the cluster still
        deletes the remaining keys.

        Args:
            lease: The id of the lease.
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Returns:
            The number of keys that were deleted immediately. Delayed deletions are not counted.

        Raises:
            LeaseNotFound: No partition has the lease.
            UnknownOutcome: The lease may have ended in some partitions only. Retry the call.

        Example::

            lease = await kv.grant_lease(ttl=10)
            await kv.put("worker/1", "busy", lease=lease)
            assert await kv.revoke_lease(lease) == 1
        """
        command = Submission()
        command.lease_revoke.lease = as_int64(lease, "lease")
        request = _Broadcast(self._caller, timeout)
        revoked, errors = await request.send(command, LEASE_REVOKE)
        if failures := [error for error in errors if not isinstance(error, LeaseNotFound)]:
            error = first_error(failures)
            problem = f"lease {lease} was revoked in only some of the partitions"
            raise partly_applied(problem, error) if revoked else error
        if not revoked:
            raise errors[0]
        unfinished = [group for group, result in revoked.items() if result.ending]
        await wait_for_key_deletion(
            self._caller, command.lease_revoke.lease, unfinished, request.remaining()
        )
        return sum(result.deleted for result in revoked.values())

    async def lease_info(
        self,
        lease: int,
        *,
        of_key: Bytes | None = None,
        max_staleness: Duration | None = None,
        timeout: Duration | None = None,
    ) -> LeaseInfo | None:
        """Look up a lease. The result lists the lease's keys unless `of_key` is given.

        Args:
            lease: The id of the lease.
            of_key: Look up the lease only in this key's partition. Pass this for a key that was
                written with a `ttl`. Such a write creates a lease in the key's partition only, and
                other partitions may use the same id for other leases.
            max_staleness: Allow any replica that is at most this many seconds behind to respond; 0
                allows any lag. By default the read is linearizable.
            timeout: The deadline for each request, in seconds.

        Returns:
            The state of the lease, or None if it does not exist.

        Example::

            lease = await kv.grant_lease(ttl=10)
            await kv.put("worker/1", "busy", lease=lease)
            assert (await kv.lease_info(lease)).keys == (b"worker/1",)
        """
        query = Query()
        query.lease.lease = as_int64(lease, "lease")
        if max_staleness is not None:
            allow_staleness(query, max_staleness)
        table, timeout = await self._caller.connect("lease", timeout)
        if of_key is not None:
            route = self._caller.route(
                table, as_key(of_key, "of_key"), stale=bool(query.consistency)
            )
            info, _ = await self._caller.query(route, query, LEASE, timeout)
            return info
        parts = [await self._lease_info_in_group(query, group, timeout) for group in table.groups]
        info = _merge_parts([part for part in parts if part is not None])
        # A lease from `grant_lease` exists in every partition, so a missing part has ended.
        if info is not None and None in parts and lease < MANAGED_LEASE_MIN and not info.private:
            return replace(info, ending=True)
        return info

    async def _lease_info_in_group(
        self, template: Query, group: int, timeout: Duration | None
    ) -> LeaseInfo | None:
        """Return the state of a lease in one group, with the keys from all pages."""
        route = self._caller.dispatcher.route(group, any_replica=bool(template.consistency))
        keys: list[bytes] = []
        next_key = b""
        while True:
            query = Query()
            query.CopyFrom(template)
            query.lease.key = next_key
            query.lease.limit = KEYS_PER_PAGE
            info, next_key = await self._caller.query(route, query, LEASE, timeout)
            if info is None:
                return None
            keys += info.keys
            if not next_key:
                return replace(info, keys=tuple(keys))

    async def leases(
        self, *, after: int = 0, limit: int = 0, timeout: Duration | None = None
    ) -> tuple[LeaseInfo, ...]:
        """List all leases of the cluster.

        Args:
            after: List only higher ids.
            limit: The maximum number of leases; 0 means no limit.
            timeout: The deadline for each request, in seconds.

        Returns:
            The leases ordered by id, without their keys.

        Example::

            lease = await kv.grant_lease(ttl=10)
            assert lease in [info.id for info in await kv.leases()]
        """
        table, timeout = await self._caller.connect("leases", timeout)
        found: dict[int, list[LeaseInfo]] = {}
        for group in table.groups:
            query = Query()
            query.leases.after = as_int64(after, "after")
            limit = as_whole(limit, "limit")
            count = 0
            more = True
            while more and (limit == 0 or count < limit):
                route = self._caller.dispatcher.route(group)
                page, more = await self._caller.query(route, query, LEASES, timeout)
                count += len(page)
                for info in page:
                    found.setdefault(info.id, []).append(info)
                    query = Query()  # the request for the next page
                    query.leases.after = info.id
        first = sorted(found.items())[: limit or None]
        merged = [_merge_parts(parts) for _, parts in first]
        return tuple(lease for lease in merged if lease is not None)


def _new_id(caller: Caller) -> int:
    return caller.environment.randomness.getrandbits(SHOWN_LEASE_BITS) or 1  # 0 is not a valid id


def _merge_parts(parts: Sequence[LeaseInfo]) -> LeaseInfo | None:
    if not parts:
        return None
    return replace(
        parts[0],
        remaining=min(part.remaining for part in parts),
        key_count=sum(part.key_count for part in parts),
        keys=tuple(key for part in parts for key in part.keys),
        ending=any(part.ending for part in parts),
    )


class _Broadcast:
    """Sends lease commands to several groups, with one deadline for all of them."""

    def __init__(self, caller: Caller, timeout: Duration | None) -> None:
        self._caller = caller
        self._timeout = caller.seconds(timeout)
        self._deadline = asyncio.get_running_loop().time() + self._timeout

    def remaining(self) -> float:
        return self._deadline - asyncio.get_running_loop().time()

    async def send[T](
        self, command: Submission, decoder: Decoder[T]
    ) -> tuple[dict[int, T], list[BaseException]]:
        """Send `command` to every partition. Return the results by group, and the errors."""
        table, timeout = await self._caller.connect(decoder.arm, self._timeout)
        return await self._send(table.groups, command, decoder, self._caller.seconds(timeout))

    async def _send[T](
        self, groups: Collection[int], command: Submission, decoder: Decoder[T], seconds: float
    ) -> tuple[dict[int, T], list[BaseException]]:
        caller = self._caller
        caller.dispatcher.pending.check_capacity(len(groups))
        start = caller.start_urgent if decoder is LEASE_KEEP_ALIVE else caller.start_command
        routes = map(caller.dispatcher.route, groups)
        calls = [
            start(route, CommandBatch(submissions=[command]), decoder, seconds) for route in routes
        ]
        results: dict[int, T] = {}
        errors: list[BaseException] = []
        outcomes = await caller.outcomes(calls)
        for group, outcome in zip(groups, outcomes, strict=True):
            if isinstance(outcome, BaseException):
                errors.append(outcome)
            else:
                results[group] = outcome
        return results, errors

    async def renew_if_late(self, grant: Submission, groups: Collection[int]) -> None:
        """Renew the lease if `grant` took a third of the TTL or more, for example because it waited
        for a large delete. The application could otherwise renew too late.
        """
        seconds = self.remaining()
        ttl = grant.lease_grant.ttl_ms / 1000
        elapsed = self._timeout - seconds
        if seconds <= 0 or elapsed < ttl / 3:
            return
        renewal = Submission()
        renewal.lease_keep_alive.leases.append(grant.lease_grant.lease)
        with contextlib.suppress(KvorumError):  # the grant has succeeded
            results, _ = await self._send(groups, renewal, LEASE_KEEP_ALIVE, min(seconds, ttl))
            # The copies in fast partitions may have expired while the slowest one was granted.
            expired = [group for group, (ttl_ms,) in results.items() if not ttl_ms]
            seconds = self.remaining()
            if 0 < len(expired) < len(results) and seconds > 0:
                await self._send(expired, grant, LEASE_GRANT, seconds)

    async def revoke(self, lease: int, groups: Collection[int]) -> bool:
        """Revoke `lease` in `groups`, and return whether all of them confirmed its end."""
        if self.remaining() <= 0:
            return False
        command = Submission()
        command.lease_revoke.lease = lease
        try:
            _, errors = await self._send(groups, command, LEASE_REVOKE, self.remaining())
        except KvorumError:  # the client is closed or has too many pending calls
            return False
        return all(isinstance(error, LeaseNotFound) for error in errors)

    async def needs_all_groups(self, lease: int, groups: Collection[int]) -> bool:
        """Return whether `lease` is from `grant_lease`, and so must exist in every partition. If
        the id does not show that, read the lease from one of `groups`.
        """
        if lease >= MANAGED_LEASE_MIN:
            return False  # the lease of a `Lease` object or a lock exists only where it is used
        query = Query()
        query.lease.lease = lease
        route = self._caller.dispatcher.route(min(groups))
        try:
            info, _ = await self._caller.query(route, query, LEASE, self.remaining())
        except KvorumError as error:
            raise partly_applied(
                f"lease {lease} may still expire, so retry the renewal: the lease was renewed in "
                "only some of the partitions",
                error,
            ) from error
        # A private lease exists only in the partition of its key.
        return info is None or not info.private
