"""The feature level in scenarios with queues. At level 8, only plain jobs can be added."""

from kvorum_proto.levels import QUEUES_LEVEL


def can_take_jobs(kv):
    """Return whether a response has told the client that the cluster has the level of queues."""
    return kv._recipes.caller.dispatcher.directory.level >= QUEUES_LEVEL


async def enable_queues(kv):
    """Raise the level for a final check, because the operator's requests may have been lost."""
    await kv.raise_level(QUEUES_LEVEL)
