"""``recover --force-new-cluster`` with a corrupt or missing write-ahead log."""

import errno
import os
import re
import shutil
from dataclasses import replace
from random import Random

import pytest

from kvorum_proto.wire.tokens import partition_of
from kvorum_server.events import Bootstrapped, Proposed
from kvorum_server.offline import ToolError
from kvorum_server.offline.new_cluster import force_new_cluster
from kvorum_server.offline.stopped_node import stopped_node, write_records
from kvorum_server.offline.verify import verify
from kvorum_server.storage.data_directory import open_log, record_owner
from kvorum_server.storage.errors import IncompleteDirectory, WalDamage
from kvorum_server.storage.record import EntriesAppended, StateLost
from kvorum_server.storage.segment import used_bytes
from kvorum_server.types import CATALOG_GROUP
from tests.unit.server.multigroup.manager_setup import CLIENT, GROUP, bootstrap_record, encoded, put
from tests.unit.server.offline.offline_setup import (
    CONFIG,
    IDENTITY,
    DiskNode,
    entry,
    fingerprint,
    survivor,
    value,
)

KEYS = [b"key %02d" % number for number in range(40)]
STORED = 30
"""The number of `KEYS` that the state has. The others are only in the log."""
NO_CHECKPOINTS = replace(CONFIG, checkpoint_entries=10_000, log_tail_entries=10_000)


def value_of(key):
    return Random(key).randbytes(600)


def write_node(data, partitions=1):
    def write(keys):
        node.lead()
        for key in keys:
            command = put(key)
            command.put.value = value_of(key)
            group = 1 + partition_of(key, partitions)
            node.turn(Proposed(CLIENT, group, (KEYS.index(key) + 1,), encoded(command)))

    node = DiskNode(data, NO_CHECKPOINTS)
    node.turn(Bootstrapped(bootstrap_record([IDENTITY], partitions=partitions)))
    write(KEYS[:STORED])
    node.stop()
    record_owner(data, IDENTITY)
    shutil.copytree(data / "state", data / "checkpoint")
    node = DiskNode(data, NO_CHECKPOINTS)
    write(KEYS[STORED:])
    node.stop()
    shutil.rmtree(data / "state")
    (data / "checkpoint").rename(data / "state")
    return data


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    return write_node(tmp_path_factory.mktemp("original"))


@pytest.fixture
def data(original, tmp_path):
    return shutil.copytree(original, tmp_path / "data")


def flip_at(segment, offset):
    content = bytearray(segment.read_bytes())
    content[offset] ^= 1
    segment.write_bytes(content)


def flip(data, content):
    (segment,) = [path for path in data.glob("log/*.wal") if content in path.read_bytes()]
    flip_at(segment, segment.read_bytes().index(content))


def recover(data, **options):
    """Run the recovery, and return its warning."""
    warnings = []

    def confirm(warning):
        warnings.append(warning)
        return re.search(r"old cluster: (\w+)", warning)[1]

    force_new_cluster(data, confirm, os.urandom(16), 1 << 50, may_lose_rows=True, **options)
    assert verify(data, lambda *_: None).is_clean
    return warnings[0]


def served(data, partitions=1):
    """Start the node, check that it accepts a write, and return the `KEYS` that it has."""
    node = DiskNode(data)
    node.lead()
    assert node.manager.bootstrap.recovered_from
    assert partitions > 1 or not node.submit(put(b"after"))[0].HasField("error")
    values = {key: value(node, key, 1 + partition_of(key, partitions)) for key in KEYS}
    node.stop()
    assert all(found in (None, value_of(key)) for key, found in values.items())
    return [key for key in KEYS if values[key]]


def start_log(data, *, may_join):
    return open_log(
        data, segment_bytes=CONFIG.segment_bytes, new_identity=lambda: 5, may_join=may_join
    )


def test_corrupt_entry_that_the_state_includes_loses_nothing(data):
    flip(data, value_of(KEYS[10]))
    old_log = {path.name: path.read_bytes() for path in data.glob("log/*.wal")}
    warning = recover(data)
    assert "the write-ahead log is corrupt (log/" in warning
    assert not re.search(r"entries \d+ to \d+,", warning)
    assert served(data) == KEYS
    assert {path.name: path.read_bytes() for path in data.glob("quarantine-1/log/*.wal")} == old_log


def test_corrupt_entry_after_the_state_ends_the_log_and_later_keys_are_named(data):
    flip(data, value_of(KEYS[37]))
    warning = recover(data)
    lost = r"group 1: entries (\d+) to (\d+), of which .* the keys 'key 38', 'key 39'\n"
    first, last = map(int, re.search(lost, warning).groups())
    assert last - first == 2
    assert served(data) == KEYS[:37]


def test_corrupt_log_without_consent_is_left_unchanged(data):
    flip(data, value_of(KEYS[10]))
    before = fingerprint(data / "log"), fingerprint(data / "state")
    with pytest.raises(ToolError, match=r"log is corrupt .*--accept-loss"):
        force_new_cluster(data, lambda _: (b"c" * 16).hex(), b"new cluster id..", 1)
    assert (fingerprint(data / "log"), fingerprint(data / "state")) == before


@pytest.mark.parametrize("seed", range(6))
def test_flip_anywhere_keeps_a_prefix_of_the_writes_that_includes_the_state(data, seed):
    draw = Random(seed)
    used = [path for path in sorted(data.glob("log/*.wal")) if used_bytes(path.read_bytes()) > 99]
    # The first seeds hit the prefix and the header of a segment, and the bootstrap record.
    segment = used[0] if seed < 3 else draw.choice(used)
    size = used_bytes(segment.read_bytes())
    flip_at(segment, (3, 90, 250)[seed] if seed < 3 else draw.randrange(size - 100))
    assert "log is corrupt" in recover(data)
    kept = served(data)
    assert kept == KEYS[: max(STORED, len(kept))]
    assert seed >= 3 or kept == KEYS


@pytest.mark.parametrize("partitions", [1, 3])
def test_missing_log_keeps_the_state_of_every_partition(tmp_path, partitions):
    write_node(tmp_path, partitions)
    shutil.rmtree(tmp_path / "log")
    warning = recover(tmp_path)
    assert "the write-ahead log is missing" in warning
    assert "consensus protocol and initial limits" in warning
    assert served(tmp_path, partitions) == KEYS[:STORED]


def test_warning_without_a_cluster_id_advises_only_commands_that_work(data):
    shutil.rmtree(data / "log")
    warning = recover(data)
    assert "kvorum backup inspect ARCHIVE\n" in warning
    assert "--also" not in warning


def test_log_that_is_older_than_the_state_keeps_the_state(data, tmp_path):
    shutil.copytree(data / "log", tmp_path / "old")
    node = DiskNode(data)
    node.lead()
    node.submit(put(b"late"))
    node.stop()
    shutil.rmtree(data / "log")
    (tmp_path / "old").rename(data / "log")
    assert "log ends before the state" in recover(data)
    node = DiskNode(data)
    assert value(node, b"late") == b"v"
    node.stop()


def test_state_that_was_recorded_as_wrong_is_not_used(data):
    with stopped_node(data) as (disk, check):
        write_records(disk, [StateLost(GROUP, check.replicas[GROUP].replica)])
    flip(data, value_of(KEYS[10]))
    recover(data)
    assert served(data) == KEYS[:10]


def test_state_of_another_node_is_rejected(data):
    flip(data, value_of(KEYS[10]))
    (data / "state/identity.txt").write_text(f"{7:016x}\n")
    with pytest.raises(IncompleteDirectory, match="mixes two nodes"):
        recover(data)


def test_entry_that_a_new_leader_may_have_replaced_in_the_gap_is_not_continued(tmp_path):
    catalog = EntriesAppended(CATALOG_GROUP, 2, (entry(1),))
    survivor(tmp_path, [entry(1, put(b"first")), entry(2, put(b"replaced"))], more=[catalog])
    for index, key in (2, b"unreadable"), (3, b"successor"), (4, b"last"):
        with stopped_node(tmp_path) as (disk, _):
            write_records(disk, [EntriesAppended(GROUP, 2, (entry(index, put(key), term=4),))])
    flip(tmp_path, b"unreadable")
    assert re.search("group 1: entries 3 to 4, .* 'last', 'successor'\n", recover(tmp_path))


@pytest.mark.parametrize("is_quarantined", [False, True])
def test_donor_with_a_corrupt_log_supplies_the_unreadable_entries(data, tmp_path, is_quarantined):
    donor = shutil.copytree(data, tmp_path / "donor")
    flip(donor, value_of(KEYS[10]))
    flip(data, value_of(KEYS[33]))
    if is_quarantined:
        start_log(donor, may_join=True).close()
    assert "name the keys" not in recover(data, donors=[donor])
    assert served(data) == KEYS


def test_donor_of_another_or_unknown_cluster_is_rejected(data, tmp_path):
    donor = shutil.copytree(data, tmp_path / "donor")
    recover(donor)
    shutil.rmtree(donor / "state")
    shutil.copytree(data / "state", donor / "state")
    with pytest.raises(ToolError, match="so omit it: it belongs to another cluster"):
        recover(data, donors=[donor])
    for file in donor.glob("log/*"):
        file.unlink()
    with pytest.raises(ToolError, match="so omit it: it has lost the id of its cluster"):
        recover(data, donors=[donor])
    with pytest.raises(ToolError, match="because --data has lost the id of its cluster"):
        recover(donor, donors=[data])


def test_quarantined_node_is_recovered_as_the_error_advises(data):
    flip(data, value_of(KEYS[10]))
    start_log(data, may_join=True).close()
    with pytest.raises(ToolError, match="move its quarantine-1 to"):
        recover(data)
    (data.rename(data.with_name("old")) / "quarantine-1").rename(data)
    recover(data)
    assert served(data) == KEYS


def test_quarantined_node_with_a_state_disk_is_recovered_as_the_error_advises(data, monkeypatch):
    def rename(source, target, rename=os.rename):
        if source == data / "state":
            raise OSError(errno.EBUSY, "a mount point cannot be renamed")
        rename(source, target)

    flip(data, value_of(KEYS[10]))
    with monkeypatch.context() as patch:
        patch.setattr(os, "rename", rename)
        start_log(data, may_join=True).close()
    with pytest.raises(ToolError, match=f"its state/quarantine-1 to {data}/state,"):
        recover(data)
    old = data.rename(data.with_name("old"))
    (old / "quarantine-1").rename(data)
    (old / "state/quarantine-1").rename(data / "state")
    recover(data)
    assert served(data) == KEYS


@pytest.mark.parametrize("function", ["replace", "unlink"])
def test_interrupted_recovery_cannot_start_and_can_be_repeated(data, monkeypatch, function):
    flip(data, value_of(KEYS[10]))
    real = getattr(os, function)

    def fail_for_segments(*paths, **options):
        if str(paths[-1]).startswith(str(data / "log/0")):
            raise OSError(errno.EROFS, "Read-only file system")
        real(*paths, **options)

    with monkeypatch.context() as patch:
        patch.setattr(os, function, fail_for_segments)
        with pytest.raises(OSError, match="Read-only"):
            recover(data)
    with pytest.raises(WalDamage):
        start_log(data, may_join=False)
    recover(data)
    assert served(data) == KEYS
