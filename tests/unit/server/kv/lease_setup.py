"""A lease table without the rest of the state machine."""

from kvorum_server.config.options import Config
from kvorum_server.kv.sessions.lease import LeaseTable
from kvorum_server.storage.overlay import Overlay
from tests.kit.memory_engine import MemoryEngine

CONFIG = Config(range_keys_max=3, leases_max=10_000)


class Table:
    """A lease table over an engine that applies each change in its own entry."""

    def __init__(self, config: Config = CONFIG) -> None:
        self.config = config
        self.engine = MemoryEngine()
        self.index = 0
        self.restart()

    def restart(self) -> None:
        self.overlay = Overlay(self.engine)
        self.leases = LeaseTable(1, self.overlay, self.config)

    def begin(self, stamp: int) -> LeaseTable:
        self.index += 1
        self.leases.begin_entry(self.index, stamp)
        return self.leases

    def finish(self) -> None:
        self.leases.finish_entry()
        self.overlay.flush()
        self.leases.check_invariants()

    def grant(self, identity: int, ttl_ms: int, *, stamp: int = 0) -> None:
        self.begin(stamp).grant(identity, ttl_ms)
        self.finish()

    def renew(self, identity: int, stamp: int) -> int:
        ttl_ms = self.begin(stamp).renew(identity)
        self.finish()
        return ttl_ms
