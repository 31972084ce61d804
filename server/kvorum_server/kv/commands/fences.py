"""Checks ``Submission.fences``: the holds of locks and jobs on which a command depends."""

from kvorum_proto.command_pb2 import ErrorCode
from kvorum_proto.wire.fences import fences_in
from kvorum_server.kv.commands.lock_table import LockTable
from kvorum_server.kv.rejection import Rejection
from kvorum_server.kv.rows import SUMMARY
from kvorum_server.kv.sessions.lease import LeaseTable
from kvorum_server.kv.versions.mvcc import Versions, lease_of


def check_fences(encoded: bytes, versions: Versions, leases: LeaseTable, locks: LockTable) -> None:
    """Raise FENCE_LOST for a fence that is not held, or LOCKED if a commit may have ended one."""
    for key, token in fences_in(encoded):
        version = versions.head(key)
        if version is None or SUMMARY.unpack_from(version)[0] != token:
            raise _lost(key, token)
        # A locked key outlives its lease. One prepare after another could keep it forever.
        lease = leases.find(lease_of(version))
        if lease is not None and lease.is_ending:
            raise _lost(key, token)
        if locks.held:
            locks.check_read(key)


def _lost(key: bytes, token: int) -> Rejection:
    rejection = Rejection(
        ErrorCode.FENCE_LOST, "a fence of the command is no longer held; nothing was written"
    )
    rejection.error.fence.key = key
    rejection.error.fence.token = token
    return rejection
