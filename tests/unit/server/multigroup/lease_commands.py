"""Commands that grant and renew leases."""

from kvorum_proto import command_pb2 as wire

TTL_MS = 1000


def grant(lease: int, ttl_ms: int = TTL_MS) -> wire.Submission:
    return wire.Submission(lease_grant=wire.LeaseGrant(lease=lease, ttl_ms=ttl_ms))


def keep_alive(*leases: int) -> wire.Submission:
    return wire.Submission(lease_keep_alive=wire.LeaseKeepAlive(leases=leases))
