"""Translate keys between a client's namespace and the cluster's key space. No I/O.

The namespace `team-a` consists of the keys that start with `team-a/`. Higher layers never see this
prefix: it is added to requests and partition lookups, and stripped from responses and events.

The internal keys of locks, elections and queues start with a zero byte and are not translated. Each
such key contains the name of its lock, election or queue, and that name already has the prefix (see
`_recipes.recipe`).

Nodes see ordinary keys, so permissions, watches and transactions need no support for namespaces.
"""

from collections.abc import Iterable

from kvorum._core.routing import RoutingTable
from kvorum._errors import InvalidRequest
from kvorum._operations import RESERVED, TO_THE_END, as_bytes, prefix_end
from kvorum._types import Bytes
from kvorum_proto import command_pb2 as wire
from kvorum_proto.kv_pb2 import PartitionTable, WatchCreate, WatchEvent

SEPARATOR = b"/"
NAMESPACE_BYTES_MAX = 256

RangeMessage = (
    wire.Range
    | wire.DeleteRange
    | wire.Compare
    | wire.RangeRead
    | wire.HistoryQuery
    | wire.TimeQuery
    | WatchCreate
)


class Namespace:
    """Adds a namespace's key prefix to requests and strips it from responses.

    Outgoing messages are copied, because callers reuse them.

    >>> Namespace("team-a").key(b"greeting"), Namespace("team-a").range(b"\\x01", b"\\x00")
    (b'team-a/greeting', (b'team-a/\\x01', b'team-a0'))
    """

    __slots__ = ("_end", "_length", "prefix")

    def __init__(self, name: Bytes) -> None:
        encoded = as_bytes(name, "namespace")
        if not encoded:
            raise InvalidRequest("the namespace is empty; give a name, or namespace=False for none")
        if len(encoded) > NAMESPACE_BYTES_MAX:
            raise InvalidRequest(
                f"the namespace has {len(encoded)} bytes; it must have 1 to {NAMESPACE_BYTES_MAX}"
            )
        if encoded.startswith(SEPARATOR) or encoded.endswith(SEPARATOR):
            raise InvalidRequest(
                f"the namespace {name!r} begins or ends with a slash; remove the slash"
            )
        if any(byte in encoded for byte in (b"\x00", b"{", b"}")):
            raise InvalidRequest(
                f"the namespace {name!r} contains a brace or a zero byte; remove it"
            )
        self.prefix = encoded + SEPARATOR
        self._end = prefix_end(self.prefix)
        self._length = len(self.prefix)

    # --- Keys ---

    def key(self, key: bytes) -> bytes:
        """Return `key` with the prefix, unless it is empty or reserved."""
        # An empty key must stay empty, so that the cluster rejects it.
        return self.prefix + key if key and not key.startswith(RESERVED) else key

    def range(self, key: bytes, range_end: bytes) -> tuple[bytes, bytes]:
        """Return the bounds with the prefix, unless they are reserved. An open range ends with the
        namespace.
        """
        if not range_end or key.startswith(RESERVED):
            return self.key(key), range_end
        end = self._end if range_end == TO_THE_END else self.prefix + range_end
        return self.prefix + key, end

    def _strip(self, key: bytes) -> bytes:
        return key if key.startswith(RESERVED) else key[self._length :]

    def _contains(self, key: bytes) -> bool:
        """Return whether the stored `key`, or the name in a recipe's key, has the namespace's
        prefix.
        """
        if key.startswith(RESERVED):
            # The name follows the second zero byte, and may be enclosed in a hash tag.
            key = b"".join(key.split(b"\x00", 3)[2:3]).removeprefix(b"{")
        return key.startswith(self.prefix)

    # --- Requests ---

    def command(self, batch: wire.CommandBatch) -> wire.CommandBatch:
        sent = wire.CommandBatch()
        sent.CopyFrom(batch)
        for submission in sent.submissions:
            match submission.WhichOneof("command"):
                case "prepare":
                    self._send_part(submission.prepare.part)
                case "decide" if submission.decide.HasField("part"):
                    self._send_part(submission.decide.part)
                case arm:
                    self._send_step(submission, arm)
        return sent

    def query(self, query: wire.Query) -> wire.Query:
        sent = wire.Query()
        sent.CopyFrom(query)
        match sent.WhichOneof("query"):
            case "get":
                sent.get.key = self.key(sent.get.key)
            case "range":
                self._send_range(sent.range)
            case "history":
                self._send_range(sent.history)
            case "time":
                self._send_range(sent.time)
            case "txn":
                self._send_txn(sent.txn)
            case "validate":
                self._send_part(sent.validate.part)
            case "reserve":
                self._send_part(sent.reserve.part)
            case _:  # a lease query's `key` is an untranslated cursor; see `answer`
                pass
        return sent

    def watch(self, create: WatchCreate) -> WatchCreate:
        sent = WatchCreate()
        sent.CopyFrom(create)
        self._send_range(sent)
        return sent

    def _send_step(self, step: wire.Submission | wire.Operation, arm: str | None) -> None:
        match arm:
            case "put":
                step.put.key = self.key(step.put.key)
            case "delete":
                step.delete.key = self.key(step.delete.key)
            case "delete_range":
                self._send_range(step.delete_range)
            case "increment":
                step.increment.key = self.key(step.increment.key)
            case "txn":
                self._send_txn(step.txn)
            case _:
                pass

    def _send_txn(self, txn: wire.Txn) -> None:
        for compare in txn.compares:
            self._send_range(compare)
        self._send_operations(txn.success)
        self._send_operations(txn.failure)

    def _send_operations(self, operations: Iterable[wire.Operation]) -> None:
        for operation in operations:
            arm = operation.WhichOneof("operation")
            if arm == "range":
                self._send_range(operation.range)
            else:
                self._send_step(operation, arm)

    def _send_part(self, part: wire.TransactionPart) -> None:
        for read in part.reads:
            read.key = self.key(read.key)
        for scan in part.scans:
            self._send_range(scan)
        self._send_operations(part.writes)

    def _send_range(self, message: RangeMessage) -> None:
        message.key, message.range_end = self.range(message.key, message.range_end)

    # --- Responses ---

    def answer(self, result: wire.Result) -> wire.Result:
        """Strip the prefix from the keys of `result` in place, and return it."""
        match result.WhichOneof("result"):
            case "put":
                result.put.key = self._strip(result.put.key)
                if result.put.HasField("previous"):
                    self._strip_items([result.put.previous])
            case "delete" if result.delete.HasField("previous"):
                self._strip_items([result.delete.previous])
            case "delete_range":
                self._strip_items(result.delete_range.previous)
                result.delete_range.next_key = self._strip(result.delete_range.next_key)
            case "get" if result.get.HasField("item"):
                self._strip_items([result.get.item])
            case "range":
                self._strip_items(result.range.items)
                for item in result.range.etcd_items.kvs:
                    item.key = self._strip(item.key)
                result.range.next_key = self._strip(result.range.next_key)
            case "history":
                self._strip_items(change.item for change in result.history.changes)
            case "txn":
                for step in result.txn.results:
                    self.answer(step)
            case "lease":  # hide keys of other namespaces; `next_key` may be one of those
                result.lease.keys[:] = [
                    self._strip(key) for key in result.lease.keys if self._contains(key)
                ]
            case _:
                pass
        return result

    def event(self, event: WatchEvent) -> WatchEvent:
        """Strip the prefix from the keys of `event` in place, and return it."""
        self._strip_items([event.item])
        if event.HasField("previous"):
            self._strip_items([event.previous])
        return event

    def _strip_items(self, items: Iterable[wire.Item]) -> None:
        for item in items:
            item.key = self._strip(item.key)


class NamespacedTable(RoutingTable):
    __slots__ = ("_namespace",)

    def __init__(self, namespace: Namespace, table: PartitionTable) -> None:
        super().__init__(table)
        self._namespace = namespace

    def group_of(self, key: bytes) -> int:
        # A namespace cannot contain braces, so a key with a tag stays in the same partition.
        return super().group_of(self._namespace.key(key))
