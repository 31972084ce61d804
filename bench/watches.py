"""Measure a node's CPU time per put for delivering watch events.

``python -m bench.watches`` applies the entries of ``bench.apply`` and builds the outgoing frames
for several cases: no watches, one watch of all keys, a hundred on one stream or on a hundred
streams, and ten thousand single-key watches. Finally, one watch reads the whole history. It
measures thread CPU time, which is insensitive to other load. ``--profile`` prints a profile.
"""

import argparse
import cProfile
import pstats
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from bench.apply import COMMANDS, KEYS, make_entries, open_engine
from kvorum_proto.kv_pb2 import EncodedWatchedFrame
from kvorum_server.api.native.watch_streams import frames_of
from kvorum_server.config.options import Config
from kvorum_server.events import Watched
from kvorum_server.kv.machine import KvMachine
from kvorum_server.kv.watches.watch import GroupWatch, GroupWatches, WatchFilter
from kvorum_server.storage.overlay import Overlay
from kvorum_server.types import Entry

UNLIMITED_BYTES = 1 << 40
ALL_KEYS = (b"\x01", b"\x00")


def cases() -> Iterator[tuple[str, list[tuple[int, bytes, bytes, bool]]]]:
    """Yield each case's name and watches: connection, range, and the `previous` flag."""
    yield "no watches", []
    yield "1 watch on all keys", [(1, *ALL_KEYS, False)]
    yield "1, with previous values", [(1, *ALL_KEYS, True)]
    yield "100 on one stream", [(1, *ALL_KEYS, False)] * 100
    yield "100 on 100 streams", [(number, *ALL_KEYS, False) for number in range(100)]
    yield (
        "10,000 on single keys",
        [(1, b"key/%09d" % number, b"", False) for number in range(0, KEYS, KEYS // 10_000)],
    )


def watch(number: int, wanted: tuple[int, bytes, bytes, bool], revision: int) -> GroupWatch:
    """Return a watch that starts at `revision`."""
    connection, key, range_end, previous = wanted
    return GroupWatch(connection, number, WatchFilter(key, range_end, previous), (revision, 0))


def deliver(watches: GroupWatches, machine: KvMachine) -> int:
    """Build the frames for all pending watch events, and return their total size."""
    watches.advance(machine.changes, UNLIMITED_BYTES)
    streams: dict[int, Watched] = {}
    for one, events in watches.take_queued():
        watched = streams.setdefault(one.connection, Watched(one.connection))
        watched.events.append((one.number, events))
    machine.changes.listen()
    return sum(
        len(frame)
        for watched in streams.values()
        for frame in frames_of([watched], EncodedWatchedFrame())
    )


def measure(
    machine: KvMachine,
    overlay: Overlay,
    entries: Sequence[Entry],
    wanted: Sequence[tuple[int, bytes, bytes, bool]],
) -> tuple[float, float]:
    """Return the microseconds per put for apply and write, and for event delivery."""
    watches = GroupWatches()
    begin = machine.changes.next_position[0]
    for number, one in enumerate(wanted, 1):
        joining = watch(number, one, begin)
        watches.begin(joining)
        watches.join(joining)
    if wanted:
        machine.changes.listen()
    applied = delivered = 0.0
    for entry in entries:
        started = time.thread_time()
        machine.apply(entry)
        overlay.flush()
        between = time.thread_time()
        if wanted:
            deliver(watches, machine)
        applied += between - started
        delivered += time.thread_time() - between
    machine.changes.ignore()
    puts = len(entries) * COMMANDS / 1e6
    return applied / puts, delivered / puts


def main() -> None:
    """Run the benchmark and print one line per case."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--engine", choices=("rocksdb", "memory"), default="rocksdb")
    parser.add_argument("--entries", type=int, default=60, help="for each case")
    parser.add_argument("--profile", action="store_true")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        engine = open_engine(options.engine, Path(directory) / "state")
        overlay = Overlay(engine)
        machine = KvMachine(space=1, overlay=overlay, config=Config(), group=1)
        entries = make_entries(options.entries * (len(list(cases())) + 1), seed=1)
        measure(machine, overlay, entries[: options.entries + 1], [])
        entries = entries[options.entries + 1 :]
        profile = cProfile.Profile()
        print(f"{'':26}   apply deliver   us per put")
        for number, (name, wanted) in enumerate(cases()):
            part = entries[number * options.entries : (number + 1) * options.entries]
            if options.profile:
                profile.enable()
            applied, delivered = measure(machine, overlay, part, wanted)
            profile.disable()
            print(f"{name:26} {applied:7.2f} {delivered:7.2f}")
        watches = GroupWatches()
        late = watch(1, (1, *ALL_KEYS, False), 2)
        watches.begin(late)
        watches.join(late)
        started = time.thread_time()
        deliver(watches, machine)
        each = (time.thread_time() - started) / (machine.changes.next_position[0] - 2) * 1e6
        print(f"{'whole history, per event':26} {'':7} {each:7.2f}")
        if options.profile:
            pstats.Stats(profile).sort_stats("tottime").print_stats(25)
        engine.close()


if __name__ == "__main__":
    main()
