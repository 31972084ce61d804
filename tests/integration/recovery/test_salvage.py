"""The last copy of a state survives read errors, and `recover` salvages what is readable."""

import ast
import asyncio
import errno
import io
import os
import random
import re
import shutil
import signal
from contextlib import closing, suppress
from pathlib import Path

import pytest

from kvorum import KvorumError, problems_of
from kvorum_proto.command_pb2 import CommandBatch, DeleteRange, Put, Range, Submission
from kvorum_proto.peer_pb2 import Bootstrap
from kvorum_server.config.options import Config
from kvorum_server.kv.machine import KvMachine
from kvorum_server.node.state_opening import open_directory
from kvorum_server.offline import ToolError
from kvorum_server.offline.log_check import last_entry
from kvorum_server.offline.new_cluster import force_new_cluster
from kvorum_server.offline.replay import replayed_partition, rows_at
from kvorum_server.offline.salvage import salvaged
from kvorum_server.offline.stopped_node import stopped_node, write_records
from kvorum_server.offline.verify import state_of, verify
from kvorum_server.storage.errors import EngineDamage, StateBeyondRepair
from kvorum_server.storage.overlay import Overlay
from kvorum_server.storage.record import (
    CheckpointTaken,
    EntriesAppended,
    EntrySkipped,
    LogCut,
    StateLost,
    entry_checksum,
)
from kvorum_server.storage.rocksdb import END, RocksEngine
from kvorum_server.storage.rows import Table, escape, table_end, table_prefix
from kvorum_server.storage.state_files import intact_bytes
from kvorum_server.types import Entry, EntryKind
from tests.kit.cluster import Cluster, eventually, running_cluster

OPTIONS = ("--checkpoint-bytes", "64KiB", "--log-tail-entries", "2", "--memtable-bytes", "256KiB")
KEYS = [f"key {number:03}" for number in range(400)]


def value_of(key):
    """Return an incompressible value. Half of them are large enough to be stored separately."""
    return random.Random(key).randbytes(2000 if int(key[-1]) % 2 else 600)


async def fill(cluster):
    """Write `KEYS`, and wait until they are only in the tables of the nodes."""
    async with cluster.client() as kv:
        for first in range(0, len(KEYS), 20):
            ttl = 3600 if first % 100 == 0 else None
            keys = KEYS[first : first + 20]
            await asyncio.gather(*(kv.put(key, value_of(key), ttl=ttl) for key in keys))
        await kv.compact((await kv.put("last", "")).revision)
        await kv.reclaim_space(timeout=60)


def stop(cluster):
    for node in cluster.nodes:
        if node.running:
            node.signal(signal.SIGTERM)
    for node in cluster.nodes:
        node.wait()


def flip(data, key, pattern="state/*.sst"):
    """Flip one bit in the stored value of `key`. A second call restores it."""
    flipped = 0
    for table in data.glob(pattern):
        content = bytearray(table.read_bytes())
        if (offset := content.find(value_of(key)[100:130])) >= 0:
            content[offset + 40] ^= 1
            table.write_bytes(content)
            flipped += 1
    assert flipped, f"no table has the value of {key}"


async def stored_keys(cluster):
    async with cluster.client() as kv:
        items = await asyncio.gather(*map(kv.get, KEYS))
    assert all(item.value == value_of(key) for key, item in zip(KEYS, items, strict=True) if item)
    return [key for key, item in zip(KEYS, items, strict=True) if item]


def recover(data, **options):
    """Run `recover --force-new-cluster`, and return its warning."""
    warnings = []

    def confirm(warning):
        warnings.append(warning)
        return re.search(r"old cluster: (\w+)", warning)[1]

    force_new_cluster(data, confirm, b"a salvaged store", 1 << 50, **options)
    return warnings[0]


def is_named(key, warning):
    """Return whether `warning` names `key` as lost, alone or in a range."""
    for line in re.findall(r"group 1: (any key .*|all keys)", warning):
        bounds = dict(re.findall(r"(after|before) ('[^']*')", line))
        after = ast.literal_eval(bounds.get("after", "''"))
        before = ast.literal_eval(bounds.get("before", "'~'"))
        if after < key < before:
            return True
    return f"the key {key!r}" in warning


async def quarantine_everywhere(cluster):
    """Corrupt another key on each node, and restart the nodes until all have noticed."""
    await fill(cluster)
    cluster.nodes[0].signal(signal.SIGTERM)
    cluster.nodes[0].wait()
    async with cluster.client() as kv:
        await kv.put("late", "only the other nodes have applied this")
    stop(cluster)
    for number, node in enumerate(cluster.nodes):
        flip(node.data, KEYS[101 + 100 * number])
        # The marker that a node writes when a read fails.
        (node.data / "state/damage.txt").write_text("cannot read the state in s: Corruption\n")
    cluster.start()

    async def is_reported():
        async with cluster.client() as kv:
            try:
                status = await kv.cluster_status()
            except KvorumError:
                return False
        remedies = [one.remedy for one in problems_of(status) if "quarantined" in one.text]
        return len(status.nodes) == 3 and any("kvorum-server recover" in one for one in remedies)

    await eventually(is_reported, "doctor names the command")
    stop(cluster)


async def test_recover_with_all_damaged_directories_loses_nothing(tmp_path):
    async with running_cluster(tmp_path, options=OPTIONS) as cluster:
        await quarantine_everywhere(cluster)
        first, *others = cluster.nodes
        with pytest.raises(ToolError, match=f"the key {KEYS[101]!r}.*--accept-loss"):
            recover(first.data)
        assert "UNREADABLE" not in recover(first.data, donors=[node.data for node in others])
        first.start()
        assert await stored_keys(cluster) == KEYS
        async with cluster.client() as kv:
            assert await kv.get("late")


async def test_recover_keeps_the_writes_that_only_the_logs_of_other_nodes_have(tmp_path):
    async with running_cluster(tmp_path, options=OPTIONS) as cluster:
        await fill(cluster)
        first, *others = cluster.nodes
        first.kill()
        async with cluster.client() as kv:
            await kv.put("late", "")
        for node in others:
            node.kill()
        recover(first.data, donors=[node.data for node in others])
        first.start()
        async with cluster.client() as kv:
            assert await kv.get("late")


@pytest.mark.parametrize("options", [(), OPTIONS], ids=["whole log", "compacted log"])
async def test_recover_keeps_a_partition_that_only_another_node_has(tmp_path, options):
    options = [*options, "--partitions", "2", "--replicas", "1"]
    async with running_cluster(tmp_path, 2, options=options) as cluster:
        async with cluster.client() as kv:
            for first in range(0, len(KEYS), 20):
                keys = KEYS[first : first + 20]
                await asyncio.gather(*(kv.put(key, value_of(key)) for key in keys))
        cluster.end()
        node, donor = cluster.nodes
        assert "EVERYTHING" not in recover(node.data, donors=[donor.data])
        node.start()
        assert await stored_keys(cluster) == KEYS


async def test_restart_takes_back_a_quarantined_state_that_is_readable_again(tmp_path):
    async with running_cluster(tmp_path, options=OPTIONS) as cluster:
        await quarantine_everywhere(cluster)
        flip(cluster.nodes[1].data, KEYS[201], "quarantine-state-1/*.sst")
        cluster.start()
        assert await stored_keys(cluster) == KEYS


async def test_backup_continues_on_another_node_after_a_corrupt_block(tmp_path):
    async with running_cluster(tmp_path, options=OPTIONS) as cluster:
        await fill(cluster)
        stop(cluster)
        cluster.start()
        await cluster.ready()
        leader = await cluster.leader()
        flip(leader.data, KEYS[301])
        file = io.BytesIO()
        async with cluster.client() as kv:
            summary = await kv.backup(file)
        assert leader.wait() == 1
        assert summary.items > len(KEYS)
        assert summary.size_bytes == len(file.getvalue())


@pytest.fixture(scope="module")
def stopped_single_node(tmp_path_factory):
    async def write(directory):
        async with running_cluster(directory, 1, options=OPTIONS) as cluster:
            await fill(cluster)
            stop(cluster)
            return cluster.nodes[0]

    node = asyncio.run(write(tmp_path_factory.mktemp("single")))
    return node.data


@pytest.fixture
def single(stopped_single_node, tmp_path):
    """A stopped one-node cluster with `KEYS`, whose log no longer has them."""
    cluster = Cluster(tmp_path, 1, options=OPTIONS)
    shutil.copytree(stopped_single_node, cluster.nodes[0].data, dirs_exist_ok=True)
    yield cluster
    cluster.end()


async def test_single_node_starts_after_a_read_error_that_does_not_recur(single):
    (node,) = single.nodes
    for _ in range(2):
        (node.data / "state/damage.txt").write_text("cannot read the state in s: Corruption\n")
        node.start()
        assert await stored_keys(single) == KEYS
        stop(single)
    assert "state intact" in node.log


@pytest.mark.parametrize("tail", [b"\x11" * 7 + b"torn", b"\1\2\3\4\x20\0\1" + bytes(32)])
async def test_single_node_starts_with_a_torn_last_record_in_the_manifest(single, tail):
    (node,) = single.nodes
    (manifest,) = node.data.glob("state/MANIFEST-*")
    content = manifest.read_bytes()
    assert intact_bytes(content + tail) == len(content)
    manifest.write_bytes(content + tail)
    node.start()
    assert await stored_keys(single) == KEYS


async def test_single_node_starts_if_the_new_manifest_is_lost_but_current_names_it(single):
    (node,) = single.nodes
    (manifest,) = node.data.glob("state/MANIFEST-*")
    (node.data / "state/MANIFEST-000900").write_bytes(manifest.read_bytes()[:60])  # unfinished
    (node.data / "state/CURRENT").write_text("MANIFEST-000901\n")
    node.start()
    assert await stored_keys(single) == KEYS


def test_single_node_starts_if_current_is_missing(single):
    (node,) = single.nodes
    (node.data / "state/CURRENT").unlink()
    open_and_close(node.data)
    assert verify(node.data, lambda *_: None).is_clean


def open_and_close(data):
    """Open the directory `data` as a starting node does."""
    log, engine, _ = open_directory(Config(data=data), may_join=False, found=lambda *_: None)
    engine.close()
    log.close()


def test_start_with_a_truncated_manifest_deletes_no_table(single):
    data = single.nodes[0].data
    (manifest,) = data.glob("state/MANIFEST-*")
    content = manifest.read_bytes()
    tables = set(data.glob("state/*.sst"))
    # RocksDB accepts a MANIFEST that ends early. One of these describes an empty database.
    for size in sorted({intact_bytes(content[:end]) for end in range(200)}):
        manifest.write_bytes(content[:size])
        with pytest.raises(StateBeyondRepair):
            open_and_close(data)
        assert set(data.glob("state/*.sst")) == tables


@pytest.mark.parametrize("damage", ["missing", "footer", "format row"])
def test_salvage_reads_around_a_table_that_prevents_the_start(single, damage):
    data = single.nodes[0].data
    with closing(RocksEngine(data / "state", Config())) as engine:
        # Spread the rows over many tables, as in a large database.
        engine.write(dict(engine.scan(b"", END)))
        engine._database.set_options({"target_file_size_base": "50000"})
        engine._database.compact_range(None, None)
    marker = b"format" if damage == "format row" else value_of(KEYS[201])[100:130]
    table = max(table for table in data.glob("state/*.sst") if marker in table.read_bytes())
    content = bytearray(table.read_bytes())
    content[-1 if damage == "footer" else content.index(marker)] ^= 1
    table.write_bytes(content)
    if damage == "missing":
        table.unlink()
    losses, rows = salvaged_values(data, KEYS)
    assert list(rows) == [key for key in KEYS if not is_named(key, "\n".join(losses))]
    assert len(rows) > len(KEYS) // 2


async def test_manifest_that_lacks_flushed_tables_is_left_unchanged(single):
    (node,) = single.nodes
    (manifest,) = node.data.glob("state/MANIFEST-*")
    content = bytearray(manifest.read_bytes())
    content[len(content) // 4] ^= 1
    manifest.write_bytes(content)
    tables = set(node.data.glob("state/*.sst"))
    node.start()
    assert node.wait() == 1
    assert "kvorum-server recover" in node.log
    assert (manifest.read_bytes(), set(node.data.glob("state/*.sst"))) == (content, tables)


def test_salvage_of_an_intact_state_keeps_its_revision_and_leaves_no_file(single):
    (node,) = single.nodes
    before = set(node.data.rglob("*"))
    with stopped_node(node.data) as (_, check):
        bootstrap = Bootstrap.FromString(check.reading.state.bootstrap)
        with salvaged(node.data, check, bootstrap, []) as salvage:
            partition = replayed_partition(Overlay(salvage.engine), bootstrap, check.replicas[1])
            assert (salvage.losses, partition.status().revision > len(KEYS)) == ([], True)
    assert set(node.data.rglob("*")) == before


def test_salvage_deletes_the_temporary_database_of_a_killed_salvage(single, tmp_path):
    (node,) = single.nodes
    before = set(node.data.rglob("*"))
    killed = tmp_path / "killed"
    with stopped_node(node.data) as (_, check):
        bootstrap = Bootstrap.FromString(check.reading.state.bootstrap)
        with salvaged(node.data, check, bootstrap, []):
            shutil.copytree(node.data, killed)
    with stopped_node(killed) as (_, check), salvaged(killed, check, bootstrap, []) as salvage:
        assert salvage.losses == []
    assert {node.data / path.relative_to(killed) for path in killed.rglob("*")} == before


async def test_salvage_names_the_keys_whose_commands_run_again(single):
    (node,) = single.nodes
    node.start()
    async with single.client() as kv:
        await kv.put("balance", "1")
        await kv.put(KEYS[100], "needs the unreadable row")
    node.kill()
    flip(node.data, KEYS[100])
    assert "possibly the latest writes to 'balance'" in recover(node.data, may_lose_rows=True)


def log_entry(data, *submissions):
    """Append an entry to the log of group 1 on a stopped node."""
    payload = CommandBatch(submissions=submissions).SerializeToString()
    with stopped_node(data) as (disk, check):
        replica = check.replicas[1]
        last = last_entry(replica)
        entry = Entry(
            last.index + 1, last.term, EntryKind.COMMANDS, last.stamp, last.level, payload
        )
        write_records(disk, [EntriesAppended(1, replica.replica, (entry,))])


def apply_log(data, last_entry_is):
    """Apply the log of group 1, and return the revision.

    The last entry ends up "unapplied", "unfinished" or "finished".
    """
    with stopped_node(data) as (_, check), closing(RocksEngine(data / "state", Config())) as engine:
        replica = check.replicas[1]
        last = last_entry(replica)
        bootstrap = Bootstrap.FromString(check.reading.state.bootstrap)
        rows_at(engine, bootstrap, replica, last.index - 1).flush()
        overlay = Overlay(engine)
        machine = KvMachine(space=replica.space, overlay=overlay, config=Config(), group=1)
        if last_entry_is != "unapplied":
            machine.apply(last)
            assert machine.unfinished
        while last_entry_is == "finished" and machine.unfinished:
            machine.continue_entry()
        overlay.flush()
        engine.flush()
        return machine.status().revision


def salvaged_values(data, keys, donors=()):
    """Return the losses of a salvage, and the current row of each of `keys` that then exists."""
    with stopped_node(data) as (_, check):
        bootstrap = Bootstrap.FromString(check.reading.state.bootstrap)
        with salvaged(data, check, bootstrap, donors) as salvage:
            replica = check.replicas[1]
            rows = rows_at(salvage.engine, bootstrap, replica, last_entry(replica).index)
            found = {key: rows.get(current_row(replica, key)) for key in keys}
            return salvage.losses, {key: row for key, row in found.items() if row is not None}


def current_row(replica, key):
    return table_prefix(replica.space, Table.CURRENT) + escape(key.encode())


@pytest.mark.parametrize(
    ("own", "other"),
    [("finished", "unapplied"), ("finished", "unfinished"), ("unfinished", "unapplied")],
)
@pytest.mark.rotated(after=1)
def test_salvage_during_a_large_delete_deletes_all_its_keys(single, tmp_path, own, other):
    data, donor = single.nodes[0].data, tmp_path / "donor"
    log_entry(data, *(Submission(put=Put(key=b"a%d" % number)) for number in range(1000)))
    delete = DeleteRange(key=b"a", range_end=KEYS[200].encode(), atomic=True)
    log_entry(data, Submission(delete_range=delete))
    shutil.copytree(data, donor)
    apply_log(data, own)
    apply_log(donor, other)
    flip(data, KEYS[100])
    if own == "finished":
        flip(donor, KEYS[350])
    losses, rows = salvaged_values(data, KEYS, [donor])
    assert (losses, list(rows)) == ([], KEYS[200:])


@pytest.mark.parametrize("is_readable", [True, False])
@pytest.mark.rotated(after=1)
async def test_salvage_keeps_or_names_a_write_that_reads_the_history(single, is_readable):
    (node,) = single.nodes
    keys = [f"old {number:03}0" for number in range(300)]
    # The corrupt event is the first row of its entry, which `Retention.load` samples.
    for part in (keys[:150], keys[150:]):
        puts = [Put(key=key.encode(), value=value_of(key)) for key in part]
        log_entry(node.data, *(Submission(put=put) for put in puts))
    log_entry(node.data, *(Submission(put=Put(key=key.encode())) for key in keys))
    log_entry(node.data, Submission(put=Put(key=b"last")))
    past = apply_log(node.data, "unapplied") - len(keys)
    submission = Submission()
    read = keys[10 if is_readable else 150].encode()
    submission.txn.success.add(range=Range(key=read, revision=past))
    submission.txn.success.add(put=Put(key=b"paid"))
    log_entry(node.data, submission)
    flip(node.data, keys[150])
    if is_readable:
        recover(node.data)
        node.start()
        async with single.client() as kv:
            assert await kv.get("paid")
    else:
        with pytest.raises(ToolError, match=r"latest writes to .*'paid'.*--accept-loss"):
            recover(node.data)


def test_salvage_keeps_intact_values_within_the_range_of_a_corrupt_block(single):
    data = single.nodes[0].data
    with stopped_node(data) as (_, check), closing(RocksEngine(data / "state", Config())) as engine:
        first_value = table_prefix(check.replicas[1].space, Table.VALUE)
        skipped = [key for key, _ in engine.scan(first_value, END)][10:150]
        # One block of the new table spans the skipped values, which only an older table has.
        engine.write({key: row for key, row in engine.scan(b"", END) if key not in skipped})
        _, after = next(engine.scan(skipped[-1] + b"\0", END))
    corrupt = next(key for key in KEYS if value_of(key) in after)
    flip(data, corrupt, f"state/{max(data.glob('state/*.sst')).name}")
    _, rows = salvaged_values(data, KEYS)
    assert corrupt not in rows
    assert len(rows) > len(KEYS) - 20


def test_salvage_copies_large_values_from_a_donor_that_cannot_replay_the_log(single, tmp_path):
    data, donor = single.nodes[0].data, tmp_path / "donor"
    shutil.copytree(data, donor)
    for key in (KEYS[100], "last"):
        log_entry(data, Submission(put=Put(key=key.encode())))
    apply_log(data, "unapplied")
    flip(donor, KEYS[100])
    flip(data, KEYS[301])
    losses, rows = salvaged_values(data, KEYS, [donor])
    assert (losses, list(rows)) == ([], KEYS)


def test_salvage_updates_the_keys_of_a_lagging_donor_from_the_history(single, tmp_path):
    data, donor = single.nodes[0].data, tmp_path / "donor"
    shutil.copytree(data, donor)
    log_entry(data, Submission(delete={"key": KEYS[101].encode()}))
    for key in (KEYS[99], KEYS[300], "last"):
        log_entry(data, Submission(put=Put(key=key.encode())))
    apply_log(data, "unapplied")
    intact = salvaged_values(data, KEYS)
    flip(donor, KEYS[300])  # so that the donor cannot replay the log
    flip(data, KEYS[100])
    assert salvaged_values(data, KEYS, [donor]) == intact


def readable_keys(data):
    """Return those of `KEYS` whose current row a point read finds."""
    found = set()
    with stopped_node(data) as (_, check), state_of(data) as engine:
        for key in KEYS:
            with suppress(EngineDamage):
                if engine.get(current_row(check.replicas[1], key)):
                    found.add(key)
    return found


def test_salvage_uses_a_lagging_state_if_the_latest_one_is_unusable(single, tmp_path):
    data, donor = single.nodes[0].data, tmp_path / "donor"
    shutil.copytree(data, donor)
    old_table = max(donor.glob("state/*.sst"), key=lambda table: table.stat().st_size)
    for key in (KEYS[100], "late"):
        log_entry(donor, Submission(put=Put(key=key.encode())))
    apply_log(donor, "unapplied")
    old_table.unlink()
    flip(data, KEYS[100])  # so that this state cannot reach the donor's index
    readable = readable_keys(data)
    assert {KEYS[0], KEYS[-1]} <= readable
    losses, rows = salvaged_values(data, [*KEYS, "late"], [donor])
    assert rows.keys() == readable | {KEYS[100], "late"}
    assert {key for key in KEYS if is_named(key, "\n".join(losses))} == set(KEYS) - readable


def test_salvage_keeps_a_key_whose_ttl_is_readable_only_in_the_history(single):
    data = single.nodes[0].data
    log_entry(data, Submission(put=Put(key=b"session", ttl_ms=3_600_000)))
    log_entry(data, Submission(put=Put(key=b"last")))
    apply_log(data, "unapplied")
    with stopped_node(data) as (_, check), closing(RocksEngine(data / "state", Config())) as engine:
        space = check.replicas[1].space
        *_, (key, _) = engine.scan(table_prefix(space, Table.TTL), table_end(space, Table.TTL))
        # `flip` finds the row by this value. The other rows keep it out of the first block.
        engine.write(dict(engine.scan(b"", END)) | {key: value_of("marker 0")})
    flip(data, "marker 0")
    assert "session" in salvaged_values(data, ["session"])[1]


def test_salvage_reads_the_catalog_beside_a_corrupt_first_block_of_a_partition(single):
    data = single.nodes[0].data
    with stopped_node(data) as (_, check), closing(RocksEngine(data / "state", Config())) as engine:
        key = current_row(check.replicas[1], KEYS[2])
        engine.write({key: engine.get(key)})
    flip(data, KEYS[2], f"state/{max(data.glob('state/*.sst')).name}")
    losses, rows = salvaged_values(data, KEYS)
    assert list(rows) == [key for key in KEYS if not is_named(key, "\n".join(losses))]
    assert len(rows) > len(KEYS) // 2


def test_salvage_advances_a_donor_through_its_own_log_and_then_a_newer_one(single, tmp_path):
    data, donor = single.nodes[0].data, tmp_path / "donor"
    log_entry(data, Submission(put=Put(key=b"first")))
    shutil.copytree(data, donor)
    for key in (b"second", b"third"):
        log_entry(data, Submission(put=Put(key=key)))
    apply_log(data, "unapplied")
    with stopped_node(data) as (disk, check):
        log = check.replicas[1]
        first = log.entries[-3]
        cut = LogCut(1, log.replica, first.index, first.term, first.stamp, log.configuration)
        write_records(disk, [CheckpointTaken(((1, first.index),)), cut])
    flip(data, KEYS[100])
    keys = [*KEYS, "first", "second", "third"]
    losses, rows = salvaged_values(data, keys, [donor])
    assert (losses, list(rows)) == ([], keys)
    # The newer log also continues the older state if its own state is lost.
    shutil.rmtree(data / "state")
    losses, rows = salvaged_values(donor, keys, [data])
    assert (losses, list(rows)) == ([], keys)


@pytest.mark.rotated
def test_salvage_skips_the_entries_that_the_donor_of_the_log_skips(single, tmp_path):
    data, donor = single.nodes[0].data, tmp_path / "donor"
    shutil.copytree(data, donor)
    for key in (b"kept", b"skipped"):
        log_entry(donor, Submission(put=Put(key=key)))
    with stopped_node(donor) as (disk, check):
        log = check.replicas[1]
        last = log.entries[-1]
        write_records(disk, [EntrySkipped(1, log.replica, last.index, entry_checksum(last))])
    assert list(salvaged_values(data, ["kept", "skipped"], [donor])[1]) == ["kept"]
    recover(data, donors=[donor])
    assert list(salvaged_values(data, ["kept", "skipped"])[1]) == ["kept"]


def test_salvage_names_a_database_that_does_not_open(single, tmp_path):
    data, broken = single.nodes[0].data, tmp_path / "broken"
    shutil.copytree(data, broken)
    (manifest,) = broken.glob("state/MANIFEST-*")
    manifest.write_bytes(b"corrupt" + manifest.read_bytes()[7:])
    cause = f"{re.escape(str(broken))}/state does not open: .*MANIFEST"
    with pytest.raises(ToolError, match=f"{cause}.*nothing was changed"):
        recover(broken, may_lose_rows=True)
    assert salvaged_values(broken, [], [data])[0] == []
    flip(data, KEYS[100])
    with pytest.raises(ToolError, match=f"{cause}.*--accept-loss"):
        recover(data, donors=[broken])


def test_salvage_names_a_bounded_number_of_replayed_keys(single):
    data = single.nodes[0].data
    log_entry(data, *(Submission(put=Put(key=key.encode())) for key in KEYS))
    flip(data, KEYS[100])
    losses, _ = salvaged_values(data, [])
    assert losses[-1].endswith("'key 019', and 380 more keys from 'key 020' to 'key 399'")


def reject_state(data):
    """Change a value in the state of group 1, and record that the state check has noticed."""
    with stopped_node(data) as (disk, check):
        replica = check.replicas[1]
        with closing(RocksEngine(data / "state", Config())) as engine:
            key = current_row(replica, KEYS[50])
            engine.write({key: engine.get(key)[:-5] + b"WRONG"})
            engine.flush()
        write_records(disk, [StateLost(1, replica.replica)])


@pytest.mark.rotated
async def test_rejected_state_is_not_used_again_after_a_quarantine(tmp_path):
    async with running_cluster(tmp_path, options=OPTIONS) as cluster:
        await fill(cluster)
        await cluster.caught_up()
        stop(cluster)
        first, second, third = cluster.nodes

        async def is_rebuilding_after_start(node):
            node.start()
            await eventually(lambda: cluster.status(node), "the node has started")
            groups = (await cluster.status(node)).groups
            stop(cluster)
            return next(group.rebuilding for group in groups if group.group == 1)

        reject_state(first.data)
        for node in (first, second):
            # With both markers, the node quarantines its state although it is readable.
            for name in ("damage.txt", "unconfirmed-damage.txt"):
                (node.data / "state" / name).write_text("cannot read the state in s: Corruption\n")
            assert await is_rebuilding_after_start(node)
        assert await is_rebuilding_after_start(first)
        assert not await is_rebuilding_after_start(second)
        reject_state(second.data)
        assert await is_rebuilding_after_start(second)

        with pytest.raises(ToolError, match="the state of group 1 is lost"):
            recover(first.data, donors=[second.data])
        losses, rows = salvaged_values(first.data, [KEYS[50]], [third.data])
        assert (losses, rows[KEYS[50]][-5:]) == ([], value_of(KEYS[50])[-5:])


def test_state_with_a_contradiction_is_used_only_as_a_reported_last_resort(single, tmp_path):
    data, donor = single.nodes[0].data, tmp_path / "donor"
    shutil.copytree(data, donor)
    (data / "state/damage.txt").write_text("no event row holds revision 7\n")
    (data / "state").rename(data / "quarantine-state-1")
    assert "no event row holds revision 7" in salvaged_values(data, [])[0][-1]
    assert salvaged_values(data, [], [donor])[0] == []


def test_donor_need_not_be_writable(single, tmp_path):
    data, donor = single.nodes[0].data, tmp_path / "donor"
    shutil.copytree(data, donor, ignore=shutil.ignore_patterns("LOCK"))
    files = set(donor.rglob("*"))
    for file in filter(Path.is_file, files):
        file.chmod(0o400)
    flip(data, KEYS[100])
    assert salvaged_values(data, [], [donor])[0] == []
    assert set(donor.rglob("*")) == files  # root ignores the permissions


@pytest.mark.parametrize("is_missing", [False, True], ids=["corrupt", "missing"])
async def test_single_node_without_a_usable_log_serves_its_state_after_recover(single, is_missing):
    (node,) = single.nodes
    if is_missing:
        shutil.rmtree(node.data / "log")
    for segment in node.data.glob("log/*.wal"):
        segment.write_bytes(b"corrupt" + segment.read_bytes()[7:])
    assert "the write-ahead log is" in recover(node.data, may_lose_rows=True)
    node.start()
    assert await stored_keys(single) == KEYS


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change the owner of a file")
def test_salvage_as_root_keeps_the_owner_of_the_directory(single):
    data = single.nodes[0].data
    flip(data, KEYS[100])
    for path in data.rglob("*"):
        os.chown(path, 1234, 1234)
    recover(data, may_lose_rows=True)
    assert {path.stat().st_uid for path in data.rglob("*")} == {1234}


async def test_salvage_can_be_repeated_after_a_failed_move(single, monkeypatch):
    (node,) = single.nodes
    flip(node.data, KEYS[100])

    def fail(*_):
        raise OSError(errno.EROFS, "Read-only file system")

    with monkeypatch.context() as patch:
        patch.setattr(os, "rename", fail)
        with pytest.raises(OSError, match="Read-only"):
            recover(node.data, may_lose_rows=True)
    recover(node.data, may_lose_rows=True)
    node.start()
    assert KEYS[0] in await stored_keys(single)


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.rotated(after=2)
async def test_salvage_keeps_or_names_every_key(single, seed):
    (node,) = single.nodes
    corrupt = random.Random(seed).sample(KEYS[40:], 1 + seed % 3)
    for key in corrupt:
        flip(node.data, key)
    warning = recover(node.data, may_lose_rows=True)
    assert verify(node.data, lambda *_: None).is_clean
    node.start()
    kept = await stored_keys(single)
    lost = [key for key in KEYS if key not in kept]
    assert lost == [key for key in KEYS if is_named(key, warning)]
    assert set(corrupt) <= set(lost)
    assert len(lost) <= 40 * len(corrupt)
    async with single.client() as kv:
        await kv.delete_range(prefix="key ")
        assert await kv.count(prefix="key ") == 0
        assert not any(comparison.differs for comparison in await kv.compare_states())


async def test_salvage_that_loses_the_first_job_of_a_group_unblocks_the_next(tmp_path):
    async with running_cluster(tmp_path, 1, options=OPTIONS) as cluster:
        async with cluster.client() as kv:
            await kv.queue("mail").put_many([value_of("job 1"), "second", "third"], group="ada")
        await fill(cluster)
        stop(cluster)
        (node,) = cluster.nodes
        flip(node.data, "job 1")
        assert "payload/" in recover(node.data, may_lose_rows=True)
        assert verify(node.data, lambda *_: None).is_clean
        node.start()
        await cluster.ready()
        async with cluster.client() as kv:
            jobs = [(job.value, job.state) async for job in kv.queue("mail").jobs()]
    assert jobs == [(b"", "waiting"), (b"second", "waiting"), (b"third", "blocked")]
