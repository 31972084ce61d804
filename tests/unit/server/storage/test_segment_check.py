"""An open write-ahead log finds any flipped bit, and replaces the segment."""

from contextlib import closing
from random import Random
from resource import RLIMIT_NOFILE, getrlimit, setrlimit

import pytest

from kvorum_server.storage.filedisk import FileDisk
from kvorum_server.storage.record import EntriesAppended, ReplicaCreated
from kvorum_server.storage.segment_check import SegmentCheck
from tests.unit.server.storage.wal_setup import (
    MEMBERS,
    cut,
    entries,
    log_of_one_group,
    opened,
    persisted,
)


def has_error(check: SegmentCheck):
    for _ in check.steps():
        pass
    return bool(check.error)


@pytest.mark.parametrize("seed", range(20))
def test_log_opens_whole_after_a_corrupt_segment_is_superseded(tmp_path, seed):
    generator = Random(seed)
    last = generator.randint(2, 30)
    start = generator.randrange(1, last + 1)
    with closing(FileDisk(tmp_path)) as disk:
        with closing(log_of_one_group(disk)) as log:
            for index in range(1, last + 1):
                persisted(log, entries(index, index, size=500))
            persisted(log, *cut(start))
            numbers = [int(name.removesuffix(".wal")) for name in log.segment_names]
            assert not any(has_error(log.begin_check(number)) for number in numbers)

            number = generator.choice(numbers)
            path = tmp_path / log.segment_names[numbers.index(number)]
            content = bytearray(path.read_bytes())
            content[generator.randrange(len(content.rstrip(b"\0")))] ^= 1 << generator.randrange(8)
            path.write_bytes(content)
            assert [each for each in numbers if has_error(log.begin_check(each))] == [number]

            live = entries(start + 1, last, size=500).entries
            assert not log.supersede(number, {1: (*live, *entries(last + 1, last + 1).entries)})
            assert log.supersede(number, {1: live})
            log.sync()
            log.check_invariants()
            assert log.begin_check(number) is None
        log, recovered = opened(disk)
        log.close()
    assert tuple(recovered.replicas[1].entries) == live


@pytest.mark.parametrize("is_deleted", [False, True])
@pytest.mark.parametrize("position", [0, -3, -2, -1], ids=["old", "current", "spare", "last spare"])
def test_segment_without_a_valid_header_is_replaced(tmp_path, position, is_deleted):
    live = entries(1, 20, size=500).entries
    with closing(FileDisk(tmp_path)) as disk:
        with closing(log_of_one_group(disk)) as log:
            for entry in live:
                persisted(log, entries(entry.index, entry.index, size=500))
            log.retained.needed_after = {1: 0}
            path = sorted(tmp_path.glob("*.wal"))[position]
            path.write_bytes(b"?" + path.read_bytes()[1:])
            if is_deleted:
                path.unlink()
            assert has_error(log.begin_check(int(path.stem)))
            assert log.supersede(int(path.stem), {1: live})
            log.sync()
            log.check_invariants()
        log, recovered = opened(disk)
        log.close()
    assert tuple(recovered.replicas[1].entries) == live


@pytest.fixture
def pinned_log(tmp_path):
    """A log whose next sync copies the entry of group 1 out of the first segment."""
    with closing(FileDisk(tmp_path)) as disk, closing(log_of_one_group(disk)) as log:
        persisted(log, entries(1, 1), ReplicaCreated(2, 1, 6, MEMBERS))
        log.append([EntriesAppended(2, 1, entries(1, 1, size=20_000).entries)])
        yield log


def test_check_reports_any_segment_that_a_sync_cannot_open(tmp_path, pinned_log):
    path = tmp_path / pinned_log.segment_names[0]
    path.unlink()
    path.symlink_to(path)  # causes ELOOP, because permissions do not stop root
    pinned_log.sync()
    assert pinned_log.needs_check
    assert has_error(pinned_log.begin_check(1))


def test_lack_of_descriptors_only_postpones_the_copy(pinned_log):
    # Preallocation needs descriptors too, so first sync without the copy.
    pinned_log.needs_check = True
    pinned_log.sync()
    limits = getrlimit(RLIMIT_NOFILE)
    setrlimit(RLIMIT_NOFILE, (0, limits[1]))
    try:
        is_reported = has_error(pinned_log.begin_check(1))
        pinned_log.sync()
    finally:
        setrlimit(RLIMIT_NOFILE, limits)
    assert not is_reported
    assert not pinned_log.needs_check
    pinned_log.sync()
    assert 1 not in pinned_log.segment_numbers


def test_sync_tolerates_a_deleted_retained_segment(tmp_path, pinned_log):
    pinned_log.retained.needed_after = {1: 0}
    persisted(pinned_log, *cut(1))
    (path,) = tmp_path.glob("retained-*")
    path.unlink()
    pinned_log.retained.needed_after = {}
    pinned_log.sync()
    pinned_log.check_invariants()
    assert pinned_log.retained.size_bytes == 0
