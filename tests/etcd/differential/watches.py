"""A ``Watch`` call that records what each of its watches receives."""

import contextlib
import queue
import threading
from collections.abc import Callable
from dataclasses import dataclass, field

import grpc

from kvorum_proto import etcd_pb2 as etcd
from tests.etcd.differential.endpoint import Difference
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS
from tests.kit.etcd_stub import EtcdStub


@dataclass
class Record:
    """The responses for one watch. ``revision`` is that of the last complete response."""

    request: etcd.WatchCreateRequest
    events: list[etcd.Event] = field(default_factory=list)
    revision: int = 0
    compact_revision: int = 0
    is_canceled: bool = False


class WatchStream:
    """One ``Watch`` call to `stub`. ``records`` is keyed by watch id."""

    def __init__(self, stub: EtcdStub, name: str) -> None:
        self.records: dict[int, Record] = {}
        self._name = name
        self._created: list[etcd.WatchResponse] = []
        self._requests: queue.SimpleQueue[etcd.WatchRequest | None] = queue.SimpleQueue()
        self._responses: queue.SimpleQueue[etcd.WatchResponse | grpc.RpcError] = queue.SimpleQueue()
        self._call = stub.Watch(iter(self._requests.get, None))
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def _read(self) -> None:
        try:
            for response in self._call:
                self._responses.put(response)
        except grpc.RpcError as error:
            self._responses.put(error)

    def create(self, request: etcd.WatchCreateRequest) -> etcd.WatchResponse:
        """Create a watch and return the ``created`` response."""
        self._requests.put(etcd.WatchRequest(create_request=request))
        self._receive_until(lambda: bool(self._created), f"the creation of {request}")
        response = self._created.pop()
        if not response.canceled:
            self.records[response.watch_id] = Record(request)
        return response

    def finish(self, watch_id: int, revision: int) -> Record:
        """Wait until a watch has received `revision` or has ended. Cancel it, and return its
        record.
        """
        record = self.records[watch_id]
        description = f"revision {revision} for {record.request}"
        self._receive_until(lambda: record.is_canceled or record.revision >= revision, description)
        if not record.is_canceled:
            cancel = etcd.WatchCancelRequest(watch_id=watch_id)
            self._requests.put(etcd.WatchRequest(cancel_request=cancel))
            self._receive_until(lambda: record.is_canceled, f"the end of {record.request}")
        return record

    def _receive_until(self, condition: Callable[[], bool], description: str) -> None:
        while not condition():
            response = None
            with contextlib.suppress(queue.Empty):
                response = self._responses.get(timeout=WAIT_TIMEOUT_SECONDS)
            if not isinstance(response, etcd.WatchResponse):
                raise Difference(
                    f"{self._name} did not send {description}: {response or 'timeout'}"
                )
            if response.created:
                self._created.append(response)
            else:
                self._record(response, self.records[response.watch_id])

    def _record(self, response: etcd.WatchResponse, record: Record) -> None:
        if response.events:
            if record.is_canceled or response.events[0].kv.mod_revision <= record.revision:
                raise Difference(f"{self._name} split a revision or sent it late: {record.request}")
            record.events += response.events
            if not response.fragment:
                record.revision = response.events[-1].kv.mod_revision
        if response.canceled:
            record.is_canceled, record.compact_revision = True, response.compact_revision

    def close(self) -> None:
        """End the call."""
        self._call.cancel()
        self._requests.put(None)
        self._reader.join()
