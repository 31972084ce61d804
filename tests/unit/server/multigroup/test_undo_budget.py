"""History that is kept for undo yields before a write is rejected."""

from dataclasses import replace

import pytest

from kvorum_server.multigroup.space import SHORTAGE_MS
from tests.unit.server.multigroup.manager_setup import CONFIG, alone, put

SHORT = replace(CONFIG, history_revisions_max=2)


def write(machine, keys):
    """Put `keys`, and return the number of retained revisions."""
    for key in keys:
        (request,) = machine.propose(put(key, bytes(2000)))
        machine.tick(11)
        assert machine.answers[request].HasField("put")
    status = machine.replica.machine.status()
    return status.revision - status.compacted_revision


@pytest.mark.parametrize(
    "disk", [{"free_bytes": 2 * CONFIG.disk_reserve_bytes + 46_000}, {"volume_bytes": 460_000}]
)
def test_history_shrinks_with_the_disk(disk):
    machine = alone(SHORT)
    assert write(machine, [b"a"] * 30) >= 30
    vars(machine).update(disk)
    machine.tick(SHORTAGE_MS // SHORT.tick_ms)
    assert write(machine, [b"a"]) == 10


def test_history_does_not_shrink_with_a_separate_log_disk():
    machine = alone(SHORT)
    retained = write(machine, [b"a"] * 30)
    machine.log_free_bytes, machine.log_volume_bytes = CONFIG.disk_reserve_bytes + 1, 460_000
    machine.tick(SHORTAGE_MS // SHORT.tick_ms)
    assert write(machine, [b"a"]) == retained + 1


def test_brief_shortage_of_space_keeps_the_history():
    machine = alone(SHORT)
    retained = write(machine, [b"a"] * 30)
    free_bytes = machine.free_bytes
    machine.free_bytes = 0
    machine.tick(SHORTAGE_MS // SHORT.tick_ms // 2)
    machine.free_bytes = free_bytes
    machine.tick(11)
    assert write(machine, [b"a"]) == retained + 1


def test_brief_shortage_of_space_at_startup_keeps_the_history():
    machine = alone(SHORT)
    retained = write(machine, [b"a"] * 30)
    free_bytes = machine.free_bytes
    machine.crash()
    machine.free_bytes = 0
    machine.start()
    machine.tick(SHORTAGE_MS // SHORT.tick_ms // 2)
    machine.free_bytes = free_bytes
    machine.tick(11)
    assert write(machine, [b"a"]) == retained + 1


def test_history_uses_a_tenth_of_the_quota_and_yields_to_keys():
    machine = alone(replace(SHORT, storage_quota_bytes=230_000))
    assert write(machine, [b"a"] * 30) == 10
    assert write(machine, [b"k%d" % number for number in range(102)]) == 2
