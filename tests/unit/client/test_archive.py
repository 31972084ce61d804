"""The selection of changes, wrong clocks, the stored format and bad arguments of an archive."""

import io
import random
import subprocess
import sys
import tempfile
from contextlib import closing, suppress

import pytest

from kvorum._archive.change_search import ChangeSearch
from kvorum._archive.changes import SelectedChanges
from kvorum._archive.clusters import locate
from kvorum._archive.errors import ArchiveError, InvalidArchive
from kvorum._archive.lookup import Index, NotCovered, is_archive
from kvorum._archive.named_changes import changes_between
from kvorum._archive.objects import Archive, ArchiveSegment, segment_name
from kvorum._archive.s3_store import S3Store, reason_of
from kvorum._archive.segment_file import SegmentReader, SegmentWriter
from kvorum._archive.store import Damaged, DirectoryStore
from kvorum_cli.archiver.actions import Action, next_action
from kvorum_cli.archiver.change_feed import Cut
from kvorum_cli.archiver.clocks import was_clock_set
from kvorum_cli.archiver.segment_times import SegmentTimes
from kvorum_cli.archiver.tail import NewBase, Tail, append
from kvorum_cli.archiver.upkeep import DAY_US, inherited_keep_us
from kvorum_cli.main import run
from kvorum_proto.archive_pb2 import ArchiveBase, SegmentGroup, SegmentHeader
from kvorum_proto.command_pb2 import ChangePage
from kvorum_proto.wire.backup_file import CorruptBackup
from tests.kit.weak_disk import WeakDisk

SECOND = 1_000_000


def page_of(text):
    """Parse writes of the form KEY@TIME or KEY@TIME:TRANSACTION@PREPARED, from revision 1."""
    page = ChangePage()
    for revision, word in enumerate(text.split(), 1):
        key, time, *author = word.replace(":", "@").split("@")
        item = {"key": key.encode(), "mod_revision": revision, "version": 1}
        change = page.changes.add(item=item, time_us=int(time))
        if author:
            change.author.transaction, change.author.started_us = author[0].encode(), int(author[1])
    return page


@pytest.mark.parametrize(
    ("first", "second", "keys"),
    [
        pytest.param("a@5 b@6", "x@6 y@4", "a", id="prefix of each partition"),
        pytest.param("a@5:T@5", "x@6 y@9:T@8", "ay", id="split transaction"),
        pytest.param("a@7:T@4", "x@7:T@5", "ax", id="prepared everywhere"),
        pytest.param("a@7:T@4", "x@7:T@6", "", id="prepared in one partition"),
        pytest.param("a@5:T@5 b@6:U@6", "x@7:U@6 x@9:T@8", "abx", id="earlier write to a key"),
        pytest.param("a@1 b@1 c@1:T@1", "", "ab", id="other parts may follow the segment"),
    ],
)
def test_time_selects_whole_transactions(first, second, keys):
    with closing(SelectedChanges([SegmentGroup(cut=2, through=3)] * 2, 5, None)) as changes:
        changes.add(1, page_of(first))
        changes.add(2, page_of(second))
        changes.finish()
        assert b"".join(one[0] for g in (1, 2) for one in changes.records(g)) == keys.encode()


@pytest.mark.parametrize(
    ("write", "count"), [("b@5", 1), ("b@6", 0), ("b@9:U@4", 1), ("b@9:U@6", 0), ("b@5:T@1", 0)]
)
def test_earlier_writes_after_the_cut_count_as_omitted(write, count):
    with closing(SelectedChanges([SegmentGroup(cut=1, through=2)], 5, None)) as changes:
        changes.add(1, page_of(f"a@1:T@1 {write}"))
        changes.finish()
        assert changes.count_omitted() == count


@pytest.mark.parametrize(
    ("time_us", "keys"), [(30, b"ab"), (49, b"ab"), (50, b"abc"), (19, b"abc"), (40, b"abcde")]
)
def test_time_of_a_change_follows_the_revisions_if_a_new_leader_is_behind(tmp_path, time_us, keys):
    page = page_of("a@10 b@30 c@50 d@20 e@40 f@60")
    archive, file = Archive(DirectoryStore(tmp_path), "ab" * 16), io.BytesIO()
    header = SegmentHeader(cluster_id=b"\xab" * 16, number=1, groups=[{"cut": 6, "through": 6}])
    writer = SegmentWriter(file, header)
    writer.page(1, page)
    append(archive, header, file, writer.finish())
    span = Index(archive).with_neighbors(header, time_us)
    with closing(SelectedChanges(span.groups, time_us, None)) as changes:
        changes.add(1, page)
        changes.finish()
        assert b"".join(key for key, _, _ in changes.records(1)) == keys


@pytest.mark.parametrize(("write", "last"), [("y@4", 2), ("y@9:T@4", 2), ("y@9", 1)])
def test_time_of_a_change_includes_earlier_writes_of_a_later_save(tmp_path, write, last):
    # A save reads the partitions at different moments, so it can have x but not an earlier y.
    archive = Archive(DirectoryStore(tmp_path), "ab" * 16)
    for number, text in enumerate(["x@5", write, "z@25"], 1):
        groups = [{"cut": int(group <= number)} for group in (1, 2, 3)]
        header = SegmentHeader(
            cluster_id=b"\xab" * 16, number=number, time_us=10 * number, groups=groups
        )
        file = io.BytesIO()
        writer = SegmentWriter(file, header)
        writer.page(number, page_of(text))
        append(archive, header, file, writer.finish())
    assert Index(archive).with_named_changes(archive.segment(1).header, 5).number == last


def archive_of(root, clocks, cluster="ab" * 16, *, is_one_process=False):
    """Write a segment for each pair of the leaders' and the follower's time in seconds.

    With `is_one_process`, the monotonic clock shows ten seconds between the segments.
    """
    archive, earlier = Archive(DirectoryStore(root), cluster), None
    tail, base = Tail.read(archive), NewBase(ArchiveBase(first_segment=1), [1])
    for revision, (leaders, follower) in enumerate(clocks, 1):
        groups = [SegmentGroup(start=revision, cut=revision, through=revision)]
        offset_us, monotonic_us = (leaders - follower) * SECOND, revision * 10 * SECOND
        cut = Cut(leaders * SECOND, offset_us, groups, b"", monotonic_us)
        header, file = tail.next_header(cut, base, 0, earlier), io.BytesIO()
        earlier = cut if is_one_process else None
        header.cluster_id = bytes.fromhex(cluster)
        tail = append(archive, header, file, SegmentWriter(file, header).finish())
    return archive


@pytest.mark.parametrize("failures", [1, 3])
def test_temporary_read_errors_select_no_other_segment(tmp_path, failures):
    cluster = archive_of(tmp_path, [(t, t) for t in range(10, 100, 10)]).cluster
    for number in range(2, 10):
        for first in range(1, 10):
            archive = Archive(WeakDisk(tmp_path, range(first, first + failures)), cluster)
            with suppress(Damaged):
                assert Index(archive).at((10 * number - 5) * SECOND).number == number


def test_history_warns_if_all_segments_of_the_first_run_are_damaged(tmp_path):
    archive = archive_of(tmp_path, [(t, t) for t in (1000, 500)])
    (tmp_path / archive.cluster / segment_name(1)).write_bytes(b"")
    batches = ChangeSearch(Index(archive), lambda _: True, None, None).batches()
    assert any(segment_name(1) in warning for batch in batches for warning in batch.warnings)


def archive_of_values(root, count, size):
    """Write one segment in which the revisions from 1 to `count` put values of `size` bytes."""
    archive, file = Archive(DirectoryStore(root), "ab" * 16), io.BytesIO()
    groups = [{"cut": count, "through": count}]
    header = SegmentHeader(cluster_id=b"\xab" * 16, number=1, run_start=1, groups=groups)
    writer = SegmentWriter(file, header)
    for revision in range(1, count + 1):
        item = {"key": b"k", "value": bytes(size), "mod_revision": revision, "version": 1}
        writer.page(1, ChangePage(changes=[{"item": item, "time_us": revision}]))
    append(archive, header, file, writer.finish())
    return archive


HISTORY_MEMORY = """
import asyncio, pathlib, re, sys
from kvorum import AsyncClient

async def peak_after(archive):
    (event,) = await AsyncClient().history("k", limit=1, from_backup=archive)
    status = pathlib.Path("/proc/self/status").read_text()
    print(event.revision, re.search(r"VmHWM:\\s*(\\d+)", status)[1])

for archive in sys.argv[1:]:
    asyncio.run(peak_after(archive))
"""


def test_history_memory_does_not_grow_with_unlisted_values(tmp_path):
    for count in (20, 500):
        (tmp_path / str(count)).mkdir()
        archive_of_values(tmp_path / str(count), count, 100_000)
    command = [sys.executable, "-c", HISTORY_MEMORY, tmp_path / "20", tmp_path / "500"]
    small, small_kib, large, large_kib = map(int, subprocess.check_output(command).split())
    assert (small, large) == (20, 500)
    assert large_kib - small_kib < 15_000


@pytest.mark.parametrize("directory", [".", "missing"])
def test_history_of_a_large_segment_is_complete_with_any_tmpdir(tmp_path, monkeypatch, directory):
    archive = archive_of_values(tmp_path, 20, 100_000)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / directory))
    batches = ChangeSearch(Index(archive), bool, None, None).batches()
    items = [change.item for batch in batches for _, change in batch.changes]
    assert [item.mod_revision for item in items] == list(range(20, 0, -1))
    assert {item.value for item in items} == {bytes(100_000)}


def test_search_for_the_change_to_undo_skips_only_damage_after_its_time(tmp_path):
    location = archive_of(tmp_path, [(10, 10), (20, 20)]).location  # segment 2 lacks its change
    assert list(changes_between(location, bool, 10 * SECOND, 10 * SECOND)) == []
    with pytest.raises(Damaged, match="lacks revisions"):
        list(changes_between(location, bool, 15 * SECOND, 15 * SECOND))


@pytest.mark.parametrize("error", [-900, 900])
def test_times_while_the_leaders_clock_was_wrong_are_rejected(tmp_path, error):
    clocks = [(t + error * (t in (1020, 1030)), t + 200) for t in range(1000, 1060, 10)]
    index = Index(archive_of(tmp_path, clocks))
    assert [index.at(t * SECOND).number for t in (1000, 1005, 1010, 1045)] == [1, 2, 2, 6]
    for time in (999, 1015, 1025, 1035, 1051):
        with pytest.raises(NotCovered):
            index.at(time * SECOND)


@pytest.mark.parametrize("is_one_process", [True, False])
def test_shared_clock_that_was_set_back_restores_no_later_state(tmp_path, is_one_process):
    clocks = [(t, t) for t in (1000, 1010, 120, 1030, 1040)]
    index = Index(archive_of(tmp_path, clocks, is_one_process=is_one_process))
    assert [index.at(t * SECOND).number for t in (1005, 1035)] == [2, 5]
    for time in (120, 500, 1020):
        with pytest.raises(ArchiveError):
            index.at(time * SECOND)


def test_clock_that_was_30_seconds_ahead_leaves_a_gap(tmp_path):
    clocks = [(t, t) for t in (1000, 1010, 1050, 1030, 1040)]
    index = Index(archive_of(tmp_path, clocks, is_one_process=True))
    assert index.at(1035 * SECOND).number == 5
    with pytest.raises(NotCovered, match="has a gap"):
        index.at(1025 * SECOND)


def test_gap_lists_the_times_of_a_clock_that_only_a_change_has_shown():
    last = SegmentHeader(time_us=100 * SECOND, groups=[{"log_origin_us": 100 * SECOND}])
    groups = [SegmentGroup(log_time=10_000, log_origin_us=100 * SECOND)]
    header = SegmentHeader(number=2, previous=b"1", time_us=110 * SECOND, groups=groups)
    times = SegmentTimes(last, header, Cut(110 * SECOND, 0, groups, b""), None)
    times.add(1, ChangePage(changes=[{"time_us": 54 * SECOND, "log_time": 4000}]))
    assert times.update_header()
    periods = [(one.start_us / SECOND, one.end_us / SECOND) for one in header.gap_times]
    assert (periods, header.run_start) == ([(50, 60), (100, 110)], 2)


def test_change_after_a_restart_during_the_cut_causes_no_gap():
    last = SegmentHeader(time_us=100 * SECOND, groups=[{"log_origin_us": 100 * SECOND}])
    groups = [SegmentGroup(start=3, through=4, log_time=10_000, log_origin_us=100 * SECOND)]
    header = SegmentHeader(number=2, previous=b"1", time_us=110 * SECOND, groups=groups)
    times = SegmentTimes(last, header, Cut(110 * SECOND, 0, groups, b""), None)
    change = {"item": {"mod_revision": 4}, "time_us": 140 * SECOND, "log_time": 9000}
    times.add(1, ChangePage(changes=[change]))
    assert not times.has_gap


@pytest.mark.parametrize(("log_seconds", "is_set"), [(40, False), (10, True)])
def test_clock_that_passes_its_old_value_with_the_log_time_was_not_set(log_seconds, is_set):
    last = SegmentHeader(previous_run_end_us=20 * SECOND, groups=[{}])
    cut = Cut(40 * SECOND, 0, [SegmentGroup(log_time=log_seconds * 1000)], b"")
    assert was_clock_set(last, cut, None) == is_set


def test_time_that_an_expired_run_may_have_had_is_ambiguous(tmp_path):
    archive = archive_of(tmp_path, [(t, t) for t in (1000, 2000, 1400, 1600)])
    # The retention has left only the second run.
    for number in (3, 4):
        header = archive.segment(number).header
        header.base.first_segment = header.oldest_segment = 3
        archive.delete(segment_name(number))
        append(archive, header, file := io.BytesIO(), SegmentWriter(file, header).finish())
    with pytest.raises(InvalidArchive, match="is ambiguous"):
        locate(archive.location, 1500 * SECOND)
    assert locate(f"{archive.location}/run-3", 1500 * SECOND)[1].number == 4


@pytest.mark.parametrize(("delay_seconds", "is_set"), [(0, True), (9, False)])
def test_slow_response_is_not_a_wrong_clock(delay_seconds, is_set):
    cut = Cut(10 * SECOND, 0, [], b"", 19 * SECOND, delay_us=delay_seconds * SECOND)
    assert was_clock_set(SegmentHeader(), cut, Cut(0, 0, [], b"")) == is_set


@pytest.mark.parametrize(("seconds", "may_be_idle"), [(299, True), (301, False)])
def test_time_after_the_end_names_the_end_for_an_idle_cluster(tmp_path, seconds, may_be_idle):
    with pytest.raises(NotCovered, match="ends at 1970-01-01T00:00:01") as error:
        Index(archive_of(tmp_path, [(1, 1)])).at((1 + seconds) * SECOND)
    assert ("if nothing has changed since" in str(error.value)) == may_be_idle


def test_time_in_two_runs_requires_a_choice(tmp_path):
    folder = archive_of(tmp_path, [(t, t) for t in (1000, 2000, 1400, 1600)]).location
    with pytest.raises(InvalidArchive, match=f"{folder}/run-1 or {folder}/run-3"):
        locate(str(tmp_path), 1500 * SECOND)
    assert is_archive(f"{folder}/run-3")
    assert [locate(f"{folder}/run-{n}", 1500 * SECOND)[1].number for n in (1, 3)] == [2, 4]
    with pytest.raises(NotCovered, match="run-3 lacks"):
        locate(f"{folder}/run-3", 1200 * SECOND)


@pytest.mark.parametrize(("age_days", "keep_days"), [(3, 30), (31, 30), (90, 90)])
def test_unrecorded_retention_is_the_age_of_the_archive(tmp_path, age_days, keep_days):
    archive = archive_of(tmp_path, [(t, t) for t in (1, 1 + age_days * 86_400)])
    assert inherited_keep_us(archive, Index(archive).newest) == keep_days * DAY_US


@pytest.mark.parametrize("to", [[], ["--to", "1970-01-01T00:00:01Z"]])
def test_restore_does_not_choose_between_clusters(tmp_path, capsys, to):
    names = [archive_of(tmp_path, [(1, n)], str(n) * 32).location for n in (1, 2)]
    assert run(["backup", "restore", str(tmp_path), "--data", str(tmp_path / "new"), *to]) == 2
    error = capsys.readouterr().err
    assert all(name in error for name in names)


def test_every_modification_of_a_segment_is_detected():
    writer, chance = SegmentWriter(file := io.BytesIO(), SegmentHeader(number=1)), random.Random(1)
    writer.page(1, page_of("a@1 b@2:T@1"))
    writer.finish()
    data = file.getvalue()
    for at in range(len(data)):
        other = bytes([data[at] ^ chance.randrange(1, 256)])
        for changed in (data[:at], data[:at] + other + data[at + 1 :], data + other):
            with pytest.raises(CorruptBackup):
                list(SegmentReader(io.BytesIO(changed), "segment").pages())


@pytest.mark.parametrize(
    "message",
    [
        "Error performing GET http://ann:hunter2@127.0.0.1:1/b?X-Amz-Signature=hunter2",
        "status code: 403 Forbidden: <?xml?>\n<Code>Denied</Code><Token>hunter2</Token>",
        "status code: 403 Forbidden: hunter2",
        "invalid value hunter2",
    ],
)
def test_store_errors_omit_credentials(message, monkeypatch):
    monkeypatch.setenv("AWS_SESSION_TOKEN", "hunter2")
    assert "hunter2" not in reason_of(message)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("AWS_ENDPOINT_URL", "127.0.0.1:9000"),
        ("AWS_ENDPOINT_URL", "http://127.0.0.1:90000"),
        ("AWS_REGION", "us east"),
        ("AWS_ACCESS_KEY_ID", "dummy\n"),
    ],
)
def test_malformed_s3_variable_is_named(name, value, monkeypatch):
    valid = dict.fromkeys(("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"), "dummy")
    for variable in {**valid, "AWS_ENDPOINT_URL": "http://127.0.0.1:1", name: value}.items():
        monkeypatch.setenv(*variable)
    with pytest.raises(ArchiveError, match=f"{name} must be"):
        S3Store("s3://bucket")  # sends no request


@pytest.mark.parametrize(
    ("command", "words"),
    [
        ("follow s3://ann:hunter2@bucket/x", "credentials in AWS_ACCESS_KEY_ID"),
        ("follow s3:/bucket", "s3://BUCKET/PREFIX"),
        ("follow . --keep 30", "has no unit"),
        ("follow . --keep 6m", "minutes or months"),
        ("inspect .", "without an archive"),
        ("restore . --data new --to 17", "not a revision; 'kvorum history --from-backup'"),
        ("restore . --data new --to 1800000000", "for a Unix time, write @1800000000"),
    ],
)
def test_bad_arguments_are_rejected(command, words, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert run(["backup", *command.split()]) == 2
    error = capsys.readouterr().err
    assert words in error
    assert "hunter2" not in error
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("problem", "is_damaged", "base_segment", "has_idle_step", "action"),
    [
        ("", False, None, True, Action.SAVE_CHANGES),
        ("a gap", False, 7, True, Action.SAVE_IDLE_STEP),
        ("a lost segment", True, None, True, Action.SAVE_BASE),
        ("a gap", False, 6, False, Action.SAVE_BASE),
        ("a gap", False, 7, False, Action.SAVE_CHANGES),
    ],
)
def test_next_action_depends_on_the_tail(problem, is_damaged, base_segment, has_idle_step, action):
    tail = Tail(7, ArchiveSegment(SegmentHeader(number=6), b"", 0, []), problem, is_damaged)
    new = base_segment and NewBase(ArchiveBase(first_segment=base_segment), [1])
    assert next_action(tail, new, has_idle_step=has_idle_step) is action
