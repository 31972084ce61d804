"""Implements etcd's ``KV`` service: range reads, puts, deletes, txns and compaction."""

import contextlib
import hashlib

from kvorum import Compacted, KvorumError, LimitExceeded, RangeTooLarge, UnknownOutcome
from kvorum_proto import command_pb2 as wire
from kvorum_proto import etcd_pb2 as etcd
from kvorum_server.api.etcd.context import Context, EtcdMethod, batch_of, unary
from kvorum_server.api.etcd.errors import EtcdError, kvorum_failure
from kvorum_server.api.etcd.ranges import RangeReader
from kvorum_server.api.etcd.writes import (
    TxnConversion,
    add_deleted,
    count_operations,
    fill_put,
    fill_put_response,
    fill_txn,
    operations_of,
    without_previous,
)
from kvorum_server.api.native.reclaim_service import ReclaimService
from kvorum_server.config.options import Config
from kvorum_server.transport.status import Status


class KvService:
    """Serves the ``KV`` methods. The lock and election services also call them."""

    def __init__(self, config: Config, reclaims: ReclaimService) -> None:
        self._reclaims = reclaims
        self._reader = RangeReader(config)
        self.methods: dict[str, EtcdMethod] = {
            "Range": unary(etcd.RangeRequest, self._reader.range, is_stepped=True),
            "Put": unary(etcd.PutRequest, self.put, is_stepped=True),
            "DeleteRange": unary(etcd.DeleteRangeRequest, self.delete_range, is_stepped=True),
            "Txn": unary(etcd.TxnRequest, self.txn, is_stepped=True),
            "Compact": unary(etcd.CompactionRequest, self.compact),
        }

    async def range(self, context: Context, request: etcd.RangeRequest) -> etcd.RangeResponse:
        return etcd.RangeResponse.FromString(await self._reader.range(context, request))

    async def put(self, context: Context, request: etcd.PutRequest) -> etcd.PutResponse:
        batch = wire.CommandBatch()
        response = etcd.PutResponse()
        fill_put(batch.submissions.add().put, request, context.keyspace)
        result = (await context.command(batch)).put
        context.keyspace.fill_header(response.header, result.revision)
        fill_put_response(response, result, context.keyspace)
        return response

    async def delete_range(
        self, context: Context, request: etcd.DeleteRangeRequest
    ) -> etcd.DeleteRangeResponse:
        """Delete a key range in one revision, or in several if it is too large for that."""
        if request.range_end:
            txn = etcd.TxnRequest(success=[etcd.RequestOp(request_delete_range=request)])
            with contextlib.suppress(RangeTooLarge):  # then delete it in steps, below
                outer = await self.txn(context, txn)
                deleted = outer.responses[0].response_delete_range
                deleted.header.CopyFrom(outer.header)
                return deleted
        key, end = context.keyspace.stored_range(request.key, request.range_end)
        response = etcd.DeleteRangeResponse()
        size_bytes = 0
        delete_id = _delete_id(context, key, end)
        while key:
            batch = wire.CommandBatch()
            delete = batch.submissions.add().delete_range
            delete.key, delete.range_end = key, end
            delete.previous = request.prev_kv
            delete.id = delete_id
            try:
                result = (await context.command(batch)).delete_range
            except KvorumError as error:
                if response.deleted:  # raising `error` would imply that nothing was deleted
                    raise UnknownOutcome(
                        "only a part of the range was deleted before an error occurred, so retry "
                        f"the request to delete the remaining keys: {error}"
                    ) from None
                raise
            add_deleted(response, result, context.keyspace)
            context.keyspace.fill_header(response.header, result.revision)
            key = result.next_key
            size_bytes += result.ByteSize()
            if key and size_bytes > self._reader.response_bytes_max:
                reason = (
                    f"the first {response.deleted} keys were deleted, but their values exceed half "
                    "of replies_bytes_max; delete the rest without prev_kv"
                )
                raise EtcdError(kvorum_failure(Status.RESOURCE_EXHAUSTED, reason))
        return response

    async def txn(self, context: Context, request: etcd.TxnRequest) -> etcd.TxnResponse:
        """Evaluate the compares and run one branch atomically."""
        count_operations(request, context.backend.config)
        batch = wire.CommandBatch()
        operations = operations_of(request)
        fill_txn(batch.submissions.add().txn, request, context.keyspace)
        if context.backend.identity is not None:
            await _authorize_past_reads(context, operations)
        reads = [
            operation.request_range
            for operation in operations
            if operation.HasField("request_range")
        ]
        is_read_only = len(reads) == len(operations)
        if not reads:  # only reads need the history to be protected from cleanup
            return await self._run_txn(context, request, batch, is_read_only)
        while True:
            try:
                with context.keyspace.hold_history():
                    return await self._run_txn(context, request, batch, is_read_only)
            except Compacted:
                # The history is held only on this node, so another node may have compacted the
                # txn's revision. A read-only txn at the current revision can safely run again.
                if not is_read_only or any(read.revision > 0 for read in reads):
                    raise

    async def _run_txn(
        self,
        context: Context,
        request: etcd.TxnRequest,
        batch: wire.CommandBatch,
        is_read_only: bool,
    ) -> etcd.TxnResponse:
        keyspace = context.keyspace
        try:
            if is_read_only:
                result = await _run_read_only(context, batch)
            else:
                result = (await context.command(batch)).txn
        except RangeTooLarge, LimitExceeded:
            # The previous values may not have fit into the result. Run the txn again without them,
            # and then read them from the history.
            plain = without_previous(request)
            if plain == request:
                raise
        else:
            conversion = TxnConversion(request, result, keyspace)
            del result  # its truncated pages would stay in memory while the call waits
            return await self._complete(context, conversion, is_read_only)
        batch = wire.CommandBatch()
        fill_txn(batch.submissions.add().txn, plain, keyspace)
        with keyspace.hold_history():
            result = (await context.command(batch)).txn
            conversion = TxnConversion(request, result, keyspace, lacks_previous=True)
            del result
            return await self._complete(context, conversion, is_read_only)

    async def _complete(
        self, context: Context, conversion: TxnConversion, is_read_only: bool
    ) -> etcd.TxnResponse:
        """Read the ranges in ``conversion.missing`` from the history, and return the response."""
        if not conversion.missing:
            return conversion.response
        if not is_read_only:
            context = context.after_write()
        try:
            await self._reader.fill_from_history(context, conversion.missing)
        except KvorumError as error:
            if is_read_only:
                raise
            if isinstance(error, EtcdError):
                # Do not raise UnknownOutcome here. etcd's API reports it as a timeout, which would
                # hide the cause, and a retry could not return the lost values anyway.
                reason = error.failure.message.removeprefix("kvorum: ")
                failure = kvorum_failure(
                    error.failure.status, f"the write was applied, but {reason}"
                )
                raise EtcdError(failure) from None
            # Raising `error` would imply that the txn had no effect.
            raise UnknownOutcome(
                f"the txn was applied, but one of its reads failed: {error}"
            ) from None
        conversion.fill_previous()
        return conversion.response

    async def compact(
        self, context: Context, request: etcd.CompactionRequest
    ) -> etcd.CompactionResponse:
        """Hide the history before a revision. With ``physical``, delete it, and wait until this
        node has done so. As in etcd, only ``Defragment`` shrinks the files immediately.
        """
        mode = wire.Compact.HIDE_AND_DELETE if request.physical else wire.Compact.HIDE
        command = batch_of(compact=wire.Compact(revision=request.revision, mode=mode))
        keyspace = context.keyspace
        result = (await context.command(command)).compact
        keyspace.compacted_revision = max(keyspace.compacted_revision, request.revision)
        revisions = {keyspace.group: request.revision}
        if request.physical and (error := await self._reclaims.reclaim(revisions, rewrites=False)):
            raise EtcdError(kvorum_failure(Status.UNAVAILABLE, error))
        return etcd.CompactionResponse(header=context.header(result.revision))


async def _run_read_only(context: Context, batch: wire.CommandBatch) -> wire.TxnResult:
    """Return the result of a read-only txn once the client's send buffer has space for it. To save
    memory, a result that must wait is discarded and read again.
    """
    while True:
        result = (await context.read_txn(batch)).txn
        size_bytes = result.ByteSize()
        if context.exchange.can_send(size_bytes):
            return result
        del result
        await context.exchange.wait_for_capacity(size_bytes)
        context.backend.check_credentials("etcdserverpb.KV/Txn")


async def _authorize_past_reads(context: Context, operations: list[etcd.RequestOp]) -> None:
    """Raise PermissionDenied if the user may not read a range that a txn reads at a past revision.

    Such a range is read after the txn has been applied, which would be too late to reject it.
    """
    for operation in operations:
        read = operation.request_range
        if read.revision > 0 and read.range_end:
            key, end = context.keyspace.stored_range(read.key, read.range_end)
            await context.query(
                wire.Query(range=wire.Range(key=key, range_end=end, limit=1, keys_only=True))
            )


def _delete_id(context: Context, key: bytes, end: bytes) -> int:
    """Return the id that links the steps of a range delete in the history, or 0 for none.

    The id is a hash of the range and the current revision. Two deletes therefore share it only if
    they are concurrent and have the same range. The history then lists them as one change.
    """
    if not end:
        return 0
    name = repr((key, end, context.header().revision)).encode()
    return int.from_bytes(hashlib.blake2b(name, digest_size=8).digest())
