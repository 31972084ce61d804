"""Flips bits in the parts of the write-ahead log where corruption must be detected.

Each write to the log starts with a *claim*: the offset up to which the log was already durable. The
log guarantees to detect corruption before the offset in its newest durable claim. After that
offset, it cannot distinguish a flipped bit from a torn write.

Bits are therefore flipped only before that offset. They may hit entries, votes, terms, checkpoints,
claims and segment prefixes. The unused zeros at the end of a segment are skipped, because a flip
there may go undetected.

After a flip, the next start must raise WalDamage, unless the segment has left the log by then (see
``SimulatedDisk.damaged``).
"""

import random

from kvorum_server.storage.segment import claims_from, segment_number
from tests.simulator.world.disk import SimulatedDisk


def durable_prefixes(disk: SimulatedDisk) -> list[tuple[str, int]]:
    """Return each segment's name and the length of the prefix that the log records as durable."""
    segments = {
        number: (name, data)
        for name, data in disk.durable().items()
        if (number := segment_number(name)) is not None
    }
    claims = [claim for n, (_, data) in segments.items() for claim in claims_from(data, n, 0)]
    if not claims:
        return []
    newest = max(claims)
    prefixes = []
    for number, (name, data) in sorted(segments.items()):
        used = newest.offset if number == newest.segment else len(data.rstrip(b"\0"))
        if number <= newest.segment and used:
            prefixes.append((name, used))
    return prefixes


def flip_log(disk: SimulatedDisk, generator: random.Random) -> str:
    """Flip a random bit in the part of the write-ahead log where corruption must be detected.

    Return the file name and offset, or an empty string if the log has no such part yet.
    """
    prefixes = durable_prefixes(disk)
    if not prefixes:
        return ""
    name, used = generator.choices(prefixes, weights=[used for _, used in prefixes])[0]
    offset = generator.randrange(used)
    disk.flip(name, offset, generator.randrange(8))
    return f"{name} at {offset}"
