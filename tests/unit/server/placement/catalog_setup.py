"""A CatalogMachine without a log or a node."""

from kvorum_proto.command_pb2 import (
    CommandBatch,
    MembersQuery,
    Query,
    Result,
    Submission,
)
from kvorum_proto.levels import OLDEST_LEVEL
from kvorum_proto.peer_pb2 import Bootstrap, InitialMember
from kvorum_server.config.options import Config
from kvorum_server.old_entries.catalog import catalog_class
from kvorum_server.storage.overlay import Overlay
from kvorum_server.types import Entry, EntryKind
from tests.kit.memory_engine import MemoryEngine

BOOTSTRAP = Bootstrap(
    members=[
        InitialMember(identity=identity, name=f"n{n}", address=f"127.0.0.1:{7400 + n}")
        for n, identity in enumerate((30, 10, 20), 1)
    ],
    level=OLDEST_LEVEL,
)


class Catalog:
    """A CatalogMachine with helpers to apply commands and restart."""

    def __init__(self, bootstrap: Bootstrap = BOOTSTRAP) -> None:
        self.engine = MemoryEngine()
        self.restart(bootstrap)

    def restart(self, bootstrap: Bootstrap) -> None:
        self.overlay = Overlay(self.engine)
        self.machine = catalog_class(1, self.overlay, bootstrap)(
            space=1, overlay=self.overlay, config=Config(), bootstrap=bootstrap
        )

    def do(self, submission: Submission) -> Result:
        index = self.machine.status().applied_index + 1
        payload = CommandBatch(submissions=[submission]).SerializeToString()
        entry = Entry(index, 1, EntryKind.COMMANDS, 0, self.machine.level, payload)
        (result,) = self.machine.apply(entry)
        self.overlay.flush()
        self.machine.check_invariants()
        return Result.FromString(result)

    def names(self) -> list[str]:
        answer = self.machine.read(Query(members=MembersQuery()))
        assert isinstance(answer, Result)
        assert answer.members.level == max(OLDEST_LEVEL, self.machine.level)
        return [member.name for member in answer.members.members]
