"""A node with users whose permissions differ."""

import dataclasses

from kvorum_proto import command_pb2 as wire
from kvorum_server.auth.tokens import Identity
from kvorum_server.config.options import Config
from kvorum_server.events import (
    Proposed,
    Queried,
)
from kvorum_server.types import CATALOG_GROUP
from tests.unit.server.multigroup.manager_setup import (
    CLIENT,
    CONFIG,
    GROUP,
    alone,
    encoded,
)

ANN, BOB, CAT = Identity(1, "ann"), Identity(2, "bob"), Identity(3, "cat")
GUARDED = dataclasses.replace(CONFIG, tls_certificate="n1.pem", tls_key="n1.key", tls_ca="ca.pem")
PREFIX_A_GRANT = wire.Grant(key=b"a/", range_end=b"a0", read=True, write=True)


class Guarded:
    """A node with three users: ann has all permissions, bob the prefix ``a/``, and cat none."""

    def __init__(self, config: Config = GUARDED) -> None:
        self.machine = alone(config)
        self.machine.tick(10)
        self.change(add_role=wire.AddRole(name="admin"))
        everything = wire.Grant(key=b"\x01", range_end=b"\x00", read=True, write=True)
        capabilities = ["users", "members", "status", "backup"]
        self.change_role("admin", granted=[everything], capabilities_granted=capabilities)
        self.change(add_role=wire.AddRole(name="team-a"))
        self.change_role("team-a", granted=[PREFIX_A_GRANT])
        self.change(add_user=wire.AddUser(name="ann", roles=["admin"]))
        self.change(add_user=wire.AddUser(name="bob", roles=["team-a"]))
        self.change(add_user=wire.AddUser(name="cat"))
        self.change(set_auth=wire.SetAuth(enabled=True))

    def change(self, caller: Identity | None = ANN, **command: object) -> wire.Error:
        """Submit a command to the catalog and return its error."""
        return self.do(wire.Submission(**command), caller, CATALOG_GROUP)  # type: ignore[arg-type]

    def change_role(self, name: str, **changes: object) -> None:
        error = self.change(change_role=wire.ChangeRole(name=name, **changes))  # type: ignore[arg-type]
        assert not error.code, error

    def answer(
        self, submission: wire.Submission, caller: Identity | None, group: int = GROUP
    ) -> wire.Result:
        machine = self.machine
        ids = machine.request()
        machine.turn(Proposed(CLIENT, group, ids, encoded(submission), identity=caller))
        machine.settle()
        machine.tick()
        return machine.answers[ids[0]]

    def do(
        self, submission: wire.Submission, caller: Identity | None, group: int = GROUP
    ) -> wire.Error:
        """Submit a command and return its error, which is empty on success."""
        return self.answer(submission, caller, group).error

    def ask(self, query: wire.Query, caller: Identity | None, group: int = GROUP) -> wire.Error:
        machine = self.machine
        ids = machine.request()
        machine.turn(Queried(CLIENT, group, ids, (query,), identity=caller))
        machine.settle()
        return machine.answers[ids[0]].error
