"""The client side of one stream of etcd's ``Watch`` service."""

from typing import Any

from kvorum_proto import etcd_pb2 as pb
from tests.kit.etcd_stub import EtcdStub

ALL_KEYS = {"key": b"\0", "range_end": b"\0"}


def changes_of(response: pb.WatchResponse) -> list[tuple[int, bytes]]:
    """Return the revision and the key of each event in `response`."""
    return [(event.kv.mod_revision, event.kv.key) for event in response.events]


class WatchClient:
    """Opens a stream with the asyncio `stub`, and sends requests on it."""

    def __init__(self, stub: EtcdStub, **call_options: Any) -> None:
        self.call = stub.Watch(**call_options)

    async def read(self) -> pb.WatchResponse:
        return await self.call.read()

    async def request_watch(self, **fields: Any) -> None:
        await self.call.write(pb.WatchRequest(create_request=pb.WatchCreateRequest(**fields)))

    async def create(self, **fields: Any) -> pb.WatchResponse:
        """Request a watch, and return the next response, which must confirm or reject it."""
        await self.request_watch(**fields)
        response = await self.read()
        assert response.created, response
        return response

    async def cancel(self, watch_id: int) -> None:
        await self.call.write(pb.WatchRequest(cancel_request={"watch_id": watch_id}))

    async def request_progress(self) -> None:
        await self.call.write(pb.WatchRequest(progress_request={}))

    async def until_progress(self) -> tuple[list[pb.WatchResponse], int]:
        """Request progress. Return the responses that precede it, and its revision."""
        await self.request_progress()
        responses = []
        while (response := await self.read()).watch_id != -1:
            responses.append(response)
        assert not response.events
        return responses, response.header.revision
