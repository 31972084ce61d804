"""Auth setup for a simulated cluster.

Its only user has all permissions, so clients get the same results with and without auth.
"""

from kvorum_proto.command_pb2 import (
    AddRole,
    AddUser,
    ChangeRole,
    Grant,
    SetAuth,
    Submission,
)

ROLE = "everything"
CAPABILITIES = ("members", "backup", "users", "status")


def create_user_commands(user: str) -> tuple[Submission, ...]:
    """Return the commands that create `user` with all permissions."""
    everything = Grant(key=b"\x01", range_end=b"\x00", read=True, write=True)
    role = ChangeRole(name=ROLE, granted=[everything], capabilities_granted=CAPABILITIES)
    return (
        Submission(add_role=AddRole(name=ROLE)),
        Submission(change_role=role),
        Submission(add_user=AddUser(name=user, roles=[ROLE])),
    )


def set_auth_command(enabled: bool) -> Submission:
    """Return the command that enables or disables auth."""
    return Submission(set_auth=SetAuth(enabled=enabled))
