"""The ids that a partition generates for sessions and leases.

An id counts up with the log index. A recovery can lose the end of the log, so indexes alone would
repeat ids that clients still hold. The leader therefore writes a random *seed* into each entry,
which shifts the ids. A replica keeps its seed until it restarts, so that the rows of consecutive
ids stay adjacent in the storage engine. An entry from below feature level 9 has no seed.
"""

from typing import Final

POSITION_BITS: Final = 10
"""Each log entry has ``2**POSITION_BITS`` consecutive ids."""
ID_OFFSET_BITS: Final = 36
"""The low bits of a generated lease id that do not depend on the partition."""

SEEDED_IDS: Final = 1 << 52
"""The first id with a seed, and the number of such ids. JSON parsers represent them exactly."""
PARTITION_IDS: Final = 64 << ID_OFFSET_BITS
"""The distance between the offsets of the first 1,024 partitions."""


def session_id(index: int, position: int, seed: int) -> int:
    """Return the id of the session that the command at `position` in the entry `index` opens."""
    number = index << POSITION_BITS | position
    return SEEDED_IDS + (seed + number) % SEEDED_IDS if seed else number


def first_lease_id(index: int, offset: int, seed: int) -> int:
    """Return the first lease id of the entry `index`, in the partition with `offset`."""
    number = index << POSITION_BITS
    if not seed:
        return offset + number
    # The last ids of the partition's range are left for an entry that starts just below them.
    # Partitions after the first 1,024 share these ranges, and differ only by their seeds.
    shifted = (seed + number) % (PARTITION_IDS - (1 << ID_OFFSET_BITS))
    return SEEDED_IDS + offset - offset % PARTITION_IDS + shifted
