"""Choose keys inside or outside a lock's partition."""


async def key_for(kv, is_near):
    """Return a key in the partition of the tag {l}, or in another partition."""
    home = await kv.partition_of("{l}")
    for key in map(str, range(100)):
        if (await kv.partition_of(key) == home) == is_near:
            return key
    raise AssertionError("no such key")
