"""Archive a simulated cluster without faults."""

import asyncio
import random

from tests.archive_model.faults import Followers, UnreliableStore
from tests.archive_model.site import Site


def archive(directory, program):
    """Archive two partitions while `program(site)` runs. Return the location and its result."""
    site = Site(1, 2, nodes=3)
    store = UnreliableStore(directory, site, random.Random(1), forbids_deletes=False)
    followers = Followers(site, store, None, 0.2, lambda _: None)

    async def main(_kv):
        for node in site.nodes:
            site.set_clock_error(node, 0)
        await asyncio.sleep(5)  # the nodes elect their leaders
        followers.start()
        while not store.times("segments"):
            await asyncio.sleep(0.1)
        result = await program(site)
        await asyncio.sleep(1)
        await followers.terminate()
        return result

    return str(directory / site.cluster_id), site.run(main)
