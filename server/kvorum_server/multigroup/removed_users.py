"""Ends the sessions and leases of removed users."""

from collections.abc import Iterable

from kvorum_server.auth.accounts import AccountTable
from kvorum_server.replica.replica import Replica

COMMANDS_MAX = 256
"""The limit on a partition's commands in flight, separately for sessions and leases."""


def release_removed_users(accounts: AccountTable, replicas: Iterable[Replica]) -> bool:
    """Queue a limited number of commands in each partition that this node leads. Return whether
    more may remain. The leases of a user that was removed with ``keep_leases`` are left to expire.
    """
    machines = [
        (replica, replica.partition)
        for replica in replicas
        if replica.is_leader and replica.partition is not None
    ]
    owners = {user for _, machine in machines for user in machine.owners()}
    if not owners:
        return False
    # User numbers are never reused. A number above `last_number` belongs to a new user that this
    # node's replica of the catalog does not have yet.
    removed = {user for user in owners if user <= accounts.state.last_number}
    removed.difference_update(user.number for user in accounts.users.values())
    kept = set(accounts.state.kept_owners)
    has_more = False
    for replica, machine in machines:
        commands = machine.release_commands(removed, kept, COMMANDS_MAX)
        has_more |= len(commands) >= COMMANDS_MAX
        for command in commands:
            name = b"release " + command.SerializeToString()
            replica.upkeep.queue_follow_up(name, command, COMMANDS_MAX, is_urgent=False)
    return has_more
