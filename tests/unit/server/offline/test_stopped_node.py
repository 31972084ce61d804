"""Reading and appending to the log of a stopped node."""

from pathlib import Path

import pytest

from kvorum_server.config.errors import ConfigError
from kvorum_server.offline import ToolError
from kvorum_server.offline.stopped_node import stopped_node, write_records
from kvorum_server.storage.errors import DirectoryInUse
from kvorum_server.storage.record import EntriesAppended
from tests.unit.server.multigroup.manager_setup import GROUP, put
from tests.unit.server.offline.offline_setup import entry, survivor


def test_appended_records_are_visible_on_next_open(tmp_path: Path) -> None:
    survivor(tmp_path, [entry(1, put(b"a"))])
    with stopped_node(tmp_path) as (disk, check):
        replica = check.replicas[GROUP]
        with pytest.raises(DirectoryInUse), stopped_node(tmp_path):
            pass
        more = (entry(2, put(b"b")), entry(3, put(b"c")))
        write_records(disk, [EntriesAppended(GROUP, replica.replica, more)])
    with stopped_node(tmp_path) as (_, check):
        assert [one.index for one in check.replicas[GROUP].entries] == [1, 2, 3]


def test_missing_or_corrupt_log_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="it has no log/"), stopped_node(tmp_path):
        pass
    (tmp_path / "log").mkdir()
    with pytest.raises(ConfigError, match="no node was ever started"), stopped_node(tmp_path):
        pass
    survivor(tmp_path, [entry(1, put(b"a"))])
    path = tmp_path / "log/0000000000000001.wal"
    content = bytearray(path.read_bytes())
    content[200] ^= 1
    path.write_bytes(content)
    with pytest.raises(ToolError, match="log is corrupt"), stopped_node(tmp_path):
        pass
    assert path.read_bytes() == content
