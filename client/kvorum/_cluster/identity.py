"""Ask the nodes which user a client's credentials belong to."""

import asyncio

from kvorum._errors import Unavailable
from kvorum._io.channel import failure_of, request
from kvorum._kv.key_value import KeyValue
from kvorum._types import Duration
from kvorum._types.accounts import Grant, Identity
from kvorum_proto.auth_pb2 import WhoAmIRequest, WhoAmIResponse
from kvorum_proto.wire.stream import StreamBroken

NODE_SECONDS_MIN = 1.0
"""The shortest time that one node gets to respond, unless the deadline is earlier."""


class IdentityMethods(KeyValue):
    """The `whoami` method of `AsyncClient`."""

    async def whoami(self, *, timeout: Duration | None = None) -> Identity:
        """Return the user that this client acts as, and whether auth is enabled.

        Args:
            timeout: The deadline in seconds. Defaults to the client's `timeout`.

        Returns:
            The user with its permissions. The name is empty if the credentials identify no user.

        Raises:
            Unauthenticated: The password or token is invalid, or `user` does not match the client's
                certificate.
            Unavailable: No node responded in time.

        Example::

            identity = await kv.whoami()
            assert identity.user or not identity.auth_enabled
        """
        caller = self._caller
        loop = asyncio.get_running_loop()
        deadline = loop.time() + caller.seconds(timeout)
        caller.connections.pump()  # raises if the client is closed
        query = WhoAmIRequest()
        login = caller.environment.login
        # While auth is disabled, a login returns no token, so the node verifies the password here.
        if login is not None and login.password is not None:
            query.login.user, query.login.password = login.user, login.password
        rounds = 0
        while True:
            addresses = await caller.connections.addresses()
            failures = {}
            for address in addresses:
                remaining = deadline - loop.time()
                # A node that hangs must leave time for the others.
                seconds = min(remaining, max(remaining / len(addresses), NODE_SECONDS_MIN))
                try:
                    response = await request(
                        caller.environment.dial,
                        address,
                        "Auth/WhoAmI",
                        query.SerializeToString(),
                        seconds,
                    )
                except StreamBroken as broken:
                    error = failure_of(broken, "")
                    if not isinstance(error, Unavailable):
                        raise error from None
                    failures[address] = broken
                else:
                    return _identity_of(WhoAmIResponse.FromString(response))
            rounds += 1
            await caller.back_off(rounds, max(0.0, deadline - loop.time()))
            if loop.time() >= deadline:
                reasons = "; ".join(f"{address} {broken}" for address, broken in failures.items())
                raise Unavailable(
                    "cannot get the client's user name and permissions (whoami) from any endpoint: "
                    f"{reasons}"
                )


def _identity_of(response: WhoAmIResponse) -> Identity:
    roles = response.roles
    grants = (
        Grant(grant.key, grant.range_end, grant.read, grant.write)
        for role in roles
        for grant in role.grants
    )
    return Identity(
        response.auth_enabled,
        response.user,
        response.method,
        tuple(role.name for role in roles),
        tuple(sorted({capability for role in roles for capability in role.capabilities})),
        tuple(dict.fromkeys(grants)),
    )
