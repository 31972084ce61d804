"""All that a client depends on besides its arguments and its loop: streams, DNS, random numbers, a
clock for its leases.

A simulator that brings all of it runs the library as it is, recipes included, and one seed always
gives the same run. That holds as long as nothing above ``pump`` takes time, random numbers or
connections from anywhere else. Calls to single nodes (status, backup) are left out; they serve
operators.
"""

import dataclasses
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from kvorum._io.channel import Connect, Dial, LookUp, Stream, Transport
from kvorum._io.connector import Connector
from kvorum._io.login import Login
from kvorum_proto.clock import boot_time
from kvorum_proto.net.endpoints import Answer, DnsName
from kvorum_proto.net.tls import Tls
from kvorum_proto.wire.stream import dial


async def ask_dns(name: DnsName) -> Answer:
    """Asks the servers of the system, or the one that the name comes with."""
    from kvorum_proto.net.lookup import look_up  # dnspython, which few programs need

    return await look_up(name)


@dataclass(frozen=True, slots=True, kw_only=True)
class Environment:
    """Where a client gets its streams, addresses and random numbers; by default the real ones."""

    connect: Connect = Stream
    dial: Dial = dial
    """For questions to single nodes."""
    look_up: LookUp = ask_dns
    randomness: random.Random = field(default_factory=random.SystemRandom)
    """Not that of the module, whose numbers repeat in processes that were forked from one another:
    ids that must be unique are drawn from it, too."""
    clock: Callable[[], float] = boot_time
    """By which leases are counted, seconds. All else goes by the clock of the loop."""
    login: Login | None = None
    """The credentials that `connect` and `dial` use."""

    def over(
        self, transport: Transport, tls: Tls | None, login: Login | None = None
    ) -> "Environment":
        """The same, with streams over this transport, by TLS and after a login if there is one."""
        if transport == "frames" and tls is None and login is None:
            return self
        connector = Connector(transport, tls, login)
        return dataclasses.replace(
            self,
            connect=partial(Stream, dial=connector),
            dial=connector,
            login=login,
            look_up=partial(connector.look_up, ask=self.look_up),
        )
