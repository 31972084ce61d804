"""The entries that a leader keeps on its disk while it sends a snapshot."""

from kvorum_server.consensus.log import ENTRY_OVERHEAD_BYTES
from kvorum_server.replica.log_tail import LogTail
from kvorum_server.storage.memory import MemoryEngine
from kvorum_server.storage.overlay import Overlay
from kvorum_server.types import Entry, EntryKind

ENTRIES = [Entry(9 + n, 3 + n // 2, EntryKind.COMMANDS, 100 + n, 1, b"%d" % n) for n in range(4)]


def test_tail_is_readable_from_any_index_after_start() -> None:
    overlay = Overlay(MemoryEngine())
    tail = LogTail(overlay, 7, (8, 2))
    assert not tail.has_entry_after(8), "there is nothing after the snapshot yet"
    for entry in ENTRIES:
        tail.add(entry)
        overlay.flush()
    assert [tail.has_entry_after(index) for index in (7, 8, 11, 12)] == [False, True, True, False]
    assert tail.after(8, 1 << 20) == (2, tuple(ENTRIES))
    assert tail.after(10, 1 << 20) == (3, tuple(ENTRIES[2:]))
    assert tail.after(9, 2 * (ENTRY_OVERHEAD_BYTES + 1)) == (3, tuple(ENTRIES[1:3]))
    assert tail.after(9, 1) == (3, (ENTRIES[1],)), "at least one entry is returned"
    assert overlay.engine.spaces() == [7]
