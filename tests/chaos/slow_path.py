"""The slow path: a process that delays, drops and duplicates packets between test hosts.

``python -m tests.chaos.slow_path SEED`` runs in the *hub*, the network namespace that forwards all
traffic between the hosts. The process creates a TUN device. To degrade a *direction*, which is a
(source, target) pair of hosts, the hub routes its packets to that device. After its delay, each
packet is written back to the kernel, which forwards it.

Standard input carries one JSON table of link qualities per line, such as ``{"10.1.2.3 10.1.2.4":
{"delay_ms": 40, ...}}``. Each table replaces the previous one and is acknowledged with a line.
Packets for an unlisted direction are forwarded immediately, because its routing rule is about to be
removed. At the end of input, the process exits and the device disappears.
"""

import asyncio
import fcntl
import json
import os
import random
import socket
import struct
import sys
from contextlib import suppress

from tests.chaos.quality import Line, Quality
from tests.chaos.topology import SLOW_DEVICE

TUNSETIFF = 0x400454CA
IFF_TUN, IFF_NO_PI = 0x0001, 0x1000
PACKET_BYTES_MAX = 65_536
READ_PACKETS_MAX = 64
"""The packets read per event loop iteration, limited so that due packets are not delayed."""


def open_device() -> int:
    """Create a TUN device in the current namespace and return its file descriptor."""
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH", SLOW_DEVICE.encode(), IFF_TUN | IFF_NO_PI))
    return device


class SlowPath:
    """All degraded links and the packets in flight on them."""

    def __init__(self, device: int, seed: int) -> None:
        self._device = device
        self._generator = random.Random(seed)
        self._lines: dict[str, Line] = {}
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(device, self._read)

    def set(self, table: dict[str, dict[str, float]]) -> None:
        """Replace all links with those in `table`."""
        self._lines = {
            direction: Line(Quality(**quality), self._generator)
            for direction, quality in table.items()
        }

    def _read(self) -> None:
        with suppress(BlockingIOError):
            for _ in range(READ_PACKETS_MAX):
                self._forward(os.read(self._device, PACKET_BYTES_MAX))

    def _forward(self, packet: bytes) -> None:
        line = self._lines.get(direction_of(packet))
        if line is None:
            self._write(packet)
            return
        for arrival in line.arrivals(len(packet), self._loop.time()):
            self._loop.call_at(arrival, self._write, packet)

    def _write(self, packet: bytes) -> None:
        # Drop the packet if the device is full or the target is gone, as a real link would.
        with suppress(OSError):
            os.write(self._device, packet)


def direction_of(packet: bytes) -> str:
    """Return the source and destination addresses of an IPv4 packet.

    >>> direction_of(bytes(12) + bytes([10, 0, 0, 1]) + bytes([10, 0, 0, 2]))
    '10.0.0.1 10.0.0.2'
    """
    return f"{socket.inet_ntoa(packet[12:16])} {socket.inet_ntoa(packet[16:20])}"


async def serve(seed: int) -> None:
    """Delay, drop and duplicate packets until standard input is closed.

    Each input line is a JSON object that sets the delay and the other faults between hosts.
    """
    slow_path = SlowPath(open_device(), seed)
    print("ready", flush=True)
    while line := await asyncio.to_thread(sys.stdin.readline):
        slow_path.set(json.loads(line))
        print("done", flush=True)


if __name__ == "__main__":
    asyncio.run(serve(int(sys.argv[1])))
