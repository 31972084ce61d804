"""Find free loopback ports, and reserve them against concurrent test processes."""

import itertools
import os
import socket
from contextlib import ExitStack, suppress

HOST = "127.0.0.1"
PORTS = range(20_000, 32_000)
"""The ports on which test nodes may listen. They are below the ephemeral port range, so that an
outgoing connection cannot take the port of a stopped node.
"""

# Concurrent test processes often have consecutive ids. The arbitrary factor makes them start at
# ports that are well apart.
_offsets = itertools.count(os.getpid() * 61)


def reserve_ports(count: int, reservations: ExitStack) -> range:
    """Return `count` consecutive TCP ports that are free on the loopback interface.

    Until `reservations` is closed, no other call in any process returns these ports. Raise OSError
    if there are not enough free ports.
    """
    for _ in PORTS:
        first = PORTS[next(_offsets) % len(PORTS)]
        ports = range(first, first + count)
        with suppress(OSError), ExitStack() as attempt:
            for port in ports:
                # The UDP port with the same number is the lock. The TCP port stays free for a node.
                attempt.enter_context(socket.socket(type=socket.SOCK_DGRAM)).bind((HOST, port))
                with socket.socket() as probe:
                    probe.bind((HOST, port))
            for _ in ports[1:]:  # the next call starts after these ports
                next(_offsets)
            reservations.push(attempt.pop_all())
            return ports
    raise OSError(
        f"cannot bind {count} consecutive ports from {PORTS[0]} to {PORTS[-1]} on {HOST}; "
        "stop the programs that use these ports, or, if this process runs in a sandbox, allow it "
        "to open TCP and UDP sockets"
    )
