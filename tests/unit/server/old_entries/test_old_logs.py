"""Old logs produce the results and rows that earlier releases recorded, except for error texts."""

import json
from random import Random

import pytest

from kvorum_server.config.options import Config
from kvorum_server.old_entries.partition import load_partition, needs_other_machine
from kvorum_server.types import Entry
from tests.unit.server.old_entries import old_logs, queue_logs
from tests.unit.server.old_entries.old_logs import RECORDED, Partition

LOGS = old_logs.LOGS | queue_logs.LOGS
DIGESTS = json.loads(RECORDED.read_text())


class RestartingPartition(Partition):
    """Changes machines as a replica does, and often restarts, also in the middle of a sweep."""

    def __init__(self, config: Config, group: int = 1) -> None:
        super().__init__(config, group)
        self._random = Random(group)

    def run(self, entry: Entry) -> list[bytes]:
        if needs_other_machine(self.machine, entry):
            self.machine = load_partition(entry, **self.arguments)
        results = self.machine.apply(entry)
        if self.machine.unfinished or self._random.random() < 0.05:
            self.overlay.flush()
            self.machine = load_partition(**self.arguments)
        while self.machine.unfinished:
            self.machine.continue_entry()
        return results


@pytest.mark.parametrize("name", LOGS)
def test_log_has_the_recorded_results_and_rows(name: str) -> None:
    assert LOGS[name](RestartingPartition).digests == DIGESTS[name]


@pytest.mark.parametrize("level", range(1, 9))
def test_current_rules_differ_from_those_of_each_old_level(level: int) -> None:
    name = f"seed {level}"  # the seed is also the level
    assert LOGS[name](Partition).digests != DIGESTS[name]
