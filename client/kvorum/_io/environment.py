"""The replaceable dependencies of a client: network streams, DNS, randomness and the lease clock.

A simulator supplies its own versions, so that it can run the unmodified client library
deterministically. Code that the simulator runs must therefore get its connections, random numbers
and time only from `Environment` or from the event loop. Other code, such as logins and
administrative requests to one node, is exempt from this rule.
"""

import dataclasses
import os
import random
import socket
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

from kvorum._core.call import QueryCall
from kvorum._core.log import Log
from kvorum._io.channel import Connect, Dial, LookUp, Stream
from kvorum._io.connector import Connector, Encryption
from kvorum._io.logger import LOGGER
from kvorum._io.login import Login
from kvorum._io.relays import Relays
from kvorum._options import Transport
from kvorum_proto.net.endpoints import Answer, DnsName
from kvorum_proto.runtime.clock import boot_time
from kvorum_proto.wire.stream import dial


async def resolve_name(name: DnsName) -> Answer:
    """Resolve `name` with the system's DNS servers, or the server that `name` specifies."""
    from kvorum_proto.net.lookup import look_up  # dnspython is slow to import

    return await look_up(name)


def this_process() -> str:
    return f"{socket.gethostname()}, process {os.getpid()}"


class Host(Protocol):
    """The node in which a client is embedded. It is the only hook in a client's request path."""

    def origin(self) -> str:
        """Return the remote client on whose behalf the current task sends requests."""
        ...

    def serve_read(self, call: QueryCall) -> bool:
        """Take over `call`, or return False. The node must complete a call that it has taken over,
        or pass it to `Caller.submit`.
        """
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class Environment:
    """The dependencies of one client. The defaults use the real system."""

    connect: Connect = Stream
    dial: Dial = dial
    """Opens a connection for an administrative request to one node."""
    look_up: LookUp = resolve_name
    randomness: random.Random = field(default_factory=random.SystemRandom)
    """Unique ids come from this generator, so it must not repeat its numbers in forked processes.
    """
    clock: Callable[[], float] = boot_time
    """The clock for leases, in seconds. Deadlines and retries use the event loop's clock."""
    process: Callable[[], str] = this_process
    """Returns the default label of a lock holder or leader. The result changes after a fork."""
    log: Log = LOGGER
    login: Login | None = None
    """The credentials that `connect` and `dial` use."""
    host: Host | None = None

    def over(
        self, transport: Transport, tls: Encryption, login: Login | None, relays: Relays
    ) -> Environment:
        """Return a copy that connects with `transport`, `tls` and `login`."""
        # Keep a simulator's own `connect`, unless the options require a real connection.
        if self.connect is not Stream and transport == "frames" and not tls and login is None:
            return self
        connector = Connector(transport, tls, login, relays)
        return dataclasses.replace(
            self,
            connect=partial(Stream, dial=connector),
            dial=connector,
            login=login,
            look_up=partial(connector.look_up, resolve=self.look_up),
        )
