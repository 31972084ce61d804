"""Checks that every queue and table of a replica stays within its limit in ``Config``.

The checks run after turns, with the small limits that the seed generates (for example, two pending
commands or a 2 KiB log). Any permitted excess is stated next to its limit.

The inbox and the queues for slow clients and peers belong to the I/O shell, which the simulator
replaces. They are tested with the shell.
"""

from collections.abc import Iterator

from kvorum_server.config.options import KIB, Config
from kvorum_server.consensus.core import LOG_OVERRUN
from kvorum_server.consensus.log import entry_bytes
from kvorum_server.multigroup.group_requests import FOLLOW_UPS_MAX
from kvorum_server.replica.replica import Replica
from tests.simulator.checks.checkers import require

ENTRY_SLACK_BYTES = 4 * KIB
"""A log may exceed its limit by one entry, and few simulated entries are larger than this."""


def queues(replica: Replica, config: Config) -> Iterator[tuple[str, int, int]]:
    """Yield the name, length and limit of each queue of `replica`."""
    raised = replica.machine.config
    # A node may propose a few internal commands after its clients have reached the limit.
    pending_max = config.pending_commands_max + FOLLOW_UPS_MAX
    yield "pending commands", replica.admission.pending_commands, pending_max
    yield "waiting queries", replica.reads.waiting, config.pending_commands_max
    yield "sessions", replica.machine.status().sessions, raised.sessions_max
    yield "leases", replica.machine.status().counted_leases, raised.leases_max
    yield "snapshot chunks in flight", replica.transfers.chunks_in_flight, config.snapshot_window
    # The leader limits uncommitted entries separately, because they cannot be compacted. A follower
    # accepts whole messages.
    uncommitted_max = min(config.log_inflight_bytes_max, config.log_bytes_max)
    log_bytes_max = LOG_OVERRUN * config.log_bytes_max + uncommitted_max
    log_bytes_max += config.append_bytes_max
    log, slack = replica.consensus.log, ENTRY_SLACK_BYTES
    if log.bytes > log_bytes_max + slack:
        # Search for a larger entry only now, because this check runs after every turn.
        slack = max(map(entry_bytes, log.entries(log.first_index, log.last_index)))
    yield "bytes of uncompacted log", log.bytes, log_bytes_max + slack


def check_limits(name: str, replica: Replica, config: Config) -> None:
    """Raise Violation if a queue of `replica` on the node `name` exceeds its limit."""
    for queue, length, limit in queues(replica, config):
        require(
            length <= limit,
            f"{name}, group {replica.group}: {length} {queue}; the limit is {limit}",
        )
