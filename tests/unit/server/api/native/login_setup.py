"""A node that accepts logins, and a remote caller."""

import pytest

from kvorum_proto import command_pb2 as wire
from kvorum_proto.credentials.passwords import hash_password
from kvorum_server.api.native.logins import LoginRejected, Logins
from kvorum_server.transport.call_guard import CallGuard
from kvorum_server.transport.remote_caller import RemoteCaller
from tests.unit.server.multigroup.access_setup import Guarded

FAR = RemoteCaller("10.0.0.7:52114", is_encrypted=True)


class Node:
    """A node with the users of ``access_setup``; bob has a password."""

    def __init__(self, guarded: Guarded | None = None) -> None:
        self.guarded = guarded or Guarded()
        password = wire.SetPassword(name="bob", password=hash_password("correct horse"))
        self.guarded.change(set_password=password)
        self.guarded.machine.tick(10)  # the leader generates the token signing key
        self.audit_records: list[tuple[str, str, str]] = []
        access = self.guarded.machine.manager.access
        self.logins, self.guard = (
            Logins(access, self.write_audit),
            CallGuard(access, self.write_audit),
        )

    def write_audit(
        self,
        *,
        user: str,
        address: str,
        act: str,
        about: object,
        outcome: str,
        reason: str = "",
        via: str = "",
    ) -> None:
        assert address
        self.audit_records.append((user, act, outcome))

    async def refusal(self, name: str, password: str, caller: RemoteCaller = FAR) -> LoginRejected:
        with pytest.raises(LoginRejected) as refused:
            await self.logins.check(name, password, caller)
        return refused.value
