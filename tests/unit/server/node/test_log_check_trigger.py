"""A sync that cannot read a segment starts the log check before it is due."""

from kvorum_server.node.log_checks import LogChecks
from kvorum_server.node.log_writer import LogWriter
from kvorum_server.node.logs import get_logger
from kvorum_server.storage.record import EntriesAppended, ReplicaCreated, ReplicaRetired
from kvorum_server.storage.wal import REWRITE_DIVISOR
from tests.unit.server.multigroup.manager_setup import CONFIG, GROUP, alone
from tests.unit.server.storage.wal_setup import MEMBERS, entries, persisted


def test_segment_that_a_sync_cannot_read_is_replaced_from_memory():
    machine = alone()
    wal, replicas = machine.wal, machine.manager.replicas
    completions = []

    def sync(done):
        wal.sync()
        completions.append(done)

    def run(steps, done):
        list(steps)
        completions.append(done)

    writer = LogWriter(
        wal=wal, claim_idle_ms=1000, sync=sync, appended=lambda _: None, disk_full=lambda *_: None
    )
    checks = LogChecks(wal, writer, replicas, run, get_logger("n1"), now=0)
    (lost,) = wal.segment_names
    machine.disk.remove(lost)
    checks.start_if_due(1)
    assert not completions

    # Another group's large entry makes the sync copy the few entries of the first segment.
    large = entries(1, 1, size=REWRITE_DIVISOR * CONFIG.segment_bytes).entries
    persisted(wal, ReplicaCreated(9, 1, 9, MEMBERS), EntriesAppended(9, 1, large))
    persisted(wal, ReplicaRetired(9, 1))
    checks.start_if_due(2)
    while completions:
        completions.pop(0)()
    writer.tick(2)
    assert lost not in wal.segment_names
    assert not wal.needs_check

    machine.crash()
    machine.start()
    log = replicas[GROUP].consensus.log
    assert machine.recovered.replicas[GROUP].entries == list(log.entries(1, log.last_index))
