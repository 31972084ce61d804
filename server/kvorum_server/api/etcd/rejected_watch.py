"""Serves a watch stream whose token is invalid."""

import asyncio
import contextlib
from typing import Final

from kvorum_proto import etcd_pb2 as etcd
from kvorum_server.api.backend.statuses import INVALID_TOKEN, Failure
from kvorum_server.api.etcd.context import Exchange, parse
from kvorum_server.api.etcd.errors import STREAM_NEEDS_LOGIN
from kvorum_server.api.etcd.keyspace import Keyspace
from kvorum_server.api.etcd.watch_progress import NO_WATCH

REASON: Final = f"rpc error: code = Unauthenticated desc = {INVALID_TOKEN.message}"
OPEN_SECONDS: Final = 2.0
"""How long the stream stays open. etcd keeps it open, but an unauthenticated client must not hold a
stream indefinitely.
"""


async def reject_watches(exchange: Exchange, keyspace: Keyspace, user_agent: bytes) -> Failure:
    """Report each requested watch as created and canceled, because only that makes jetcd (etcd's
    Java client) log in again.

    Return the failure that ends the stream.
    """
    if b"grpc-go/" in user_agent:
        # The Go client logs in for each stream. It gives up a canceled watch or, in some versions,
        # resumes it twice: after the response, and again when this stream ends.
        return STREAM_NEEDS_LOGIN
    ending = INVALID_TOKEN
    response = etcd.WatchResponse(
        watch_id=NO_WATCH, created=True, canceled=True, cancel_reason=REASON
    )
    keyspace.fill_header(response.header)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(OPEN_SECONDS):
            while (message := await exchange.read()) is not None:
                if parse(etcd.WatchRequest, message).HasField("create_request"):
                    exchange.post(response.SerializeToString())
                    ending = STREAM_NEEDS_LOGIN  # clients stop retrying on any other status
                    await exchange.wait_for_capacity(0)
                await asyncio.sleep(0)  # buffered requests must not block the event loop
    return ending
