"""Raise the feature level of a local cluster that an earlier release has created."""

import asyncio
import os
import tomllib
from collections.abc import Sequence
from contextlib import suppress

from kvorum import AsyncClient, InvalidRequest, KvorumError, NodeStatus
from kvorum_cli.views.output import write_note
from kvorum_proto.files.user_files import decode_text, expand_home
from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_proto.text.amounts import parse_amount

RAISE_SECONDS_MAX = 10.0
POLL_SECONDS = 0.05


async def raise_level(client: AsyncClient, nodes: Sequence[NodeStatus]) -> None:
    """Raise the level and wait until `nodes` report it, unless `initial_level` holds it.

    A failure only causes a note, because the cluster also serves at the lower level.
    """
    if all(node.level >= FEATURE_LEVEL for node in nodes) or 0 < _initial_level() < FEATURE_LEVEL:
        return
    reason = "the nodes did not reach it in time"
    with suppress(TimeoutError):
        async with asyncio.timeout(RAISE_SECONDS_MAX):
            while True:
                try:
                    await client.raise_level(FEATURE_LEVEL)
                    nodes = await asyncio.gather(*(client.status(node.endpoint) for node in nodes))
                    if all(node.level >= FEATURE_LEVEL for node in nodes):
                        return
                except InvalidRequest as error:  # a node has not yet reported its new release
                    reason = str(error)
                except KvorumError as error:
                    reason = str(error)
                    break
                await asyncio.sleep(POLL_SECONDS)
    write_note(
        f"cannot raise the feature level: {reason}; run 'kvorum cluster level {FEATURE_LEVEL}'"
    )


def _initial_level() -> int:
    """Return the nodes' option `initial_level`, which they have validated."""
    value = os.environ.get("KVORUM_INITIAL_LEVEL")
    if value is None and (file := os.environ.get("KVORUM_CONFIG")):
        value = tomllib.loads(decode_text(expand_home(file).read_bytes())).get("initial_level")
    return parse_amount("initial_level", str(value or 0), 0)
