"""The log of a stopped node is read whole, written on in one piece, and left alone when unfit."""

from pathlib import Path

import pytest

from kvorum_server.config import ConfigError
from kvorum_server.offline import ToolRefused
from kvorum_server.offline.stopped_node import stopped_node, write_records
from kvorum_server.storage.errors import DirectoryInUse
from kvorum_server.storage.record import EntriesAppended
from tests.unit.server.multigroup.manager_setup import GROUP, put
from tests.unit.server.offline.offline_setup import entry, survivor


def test_what_is_written_on_is_found_by_the_next_one(tmp_path: Path) -> None:
    survivor(tmp_path, [entry(1, put(b"a"))])
    with stopped_node(tmp_path) as (disk, check):
        replica = check.replicas[GROUP]
        with pytest.raises(DirectoryInUse), stopped_node(tmp_path):
            pass
        more = (entry(2, put(b"b")), entry(3, put(b"c")))
        write_records(disk, [EntriesAppended(GROUP, replica.replica, more)])
    with stopped_node(tmp_path) as (_, check):
        assert [one.index for one in check.replicas[GROUP].entries] == [1, 2, 3]


def test_what_is_no_whole_log_is_refused(tmp_path: Path) -> None:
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
    with pytest.raises(ToolRefused, match="is damaged"), stopped_node(tmp_path):
        pass
    assert path.read_bytes() == content
