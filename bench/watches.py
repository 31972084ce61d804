"""How much CPU a node spends on those who watch, for each put.

``python -m bench.watches`` applies the entries of ``bench.apply`` and tells watches
what has happened, up to the frames that leave: nobody, one watch of everything, a hundred of them
on one stream and on a hundred, ten thousand of single keys. Then a watch reads the whole history.
Times are those of the thread that takes the turns, so that a busy machine does not blur them.
``--profile`` shows where the time goes.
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
from kvorum_server.clients.watch_streams import frames_of
from kvorum_server.config import Config
from kvorum_server.events import Watched
from kvorum_server.kv.machine import KvMachine
from kvorum_server.kv.watch import GroupWatch, GroupWatches, WatchFilter
from kvorum_server.storage.overlay import Overlay
from kvorum_server.types import Entry

PLENTY = 1 << 40
EVERYTHING = (b"\x01", b"\x00")


def cases() -> Iterator[tuple[str, list[tuple[int, bytes, bytes, bool]]]]:
    """Who watches: connection, range, and whether the item before is wanted."""
    yield "nobody", []
    yield "1 watch of everything", [(1, *EVERYTHING, False)]
    yield "1, with previous values", [(1, *EVERYTHING, True)]
    yield "100 on one stream", [(1, *EVERYTHING, False)] * 100
    yield "100 on 100 streams", [(number, *EVERYTHING, False) for number in range(100)]
    yield (
        "10,000 of single keys",
        [(1, b"key/%09d" % number, b"", False) for number in range(0, KEYS, KEYS // 10_000)],
    )


def watch(number: int, wanted: tuple[int, bytes, bytes, bool], revision: int) -> GroupWatch:
    """A watch from a revision on."""
    connection, key, range_end, previous = wanted
    return GroupWatch(connection, number, WatchFilter(key, range_end, previous), (revision, 0))


def tell(watches: GroupWatches, machine: KvMachine) -> int:
    """What the end of a turn does; how many bytes leave."""
    watches.advance(machine.changes, PLENTY)
    streams: dict[int, Watched] = {}
    for one, events in watches.take_told():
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
    """Microseconds for a put: (apply and write, telling)."""
    watches = GroupWatches()
    begin = machine.changes.next_position[0]
    for number, one in enumerate(wanted, 1):
        joining = watch(number, one, begin)
        watches.begin(joining)
        watches.join(joining)
    if wanted:
        machine.changes.listen()
    applied = told = 0.0
    for entry in entries:
        started = time.thread_time()
        machine.apply(entry)
        overlay.flush()
        between = time.thread_time()
        if wanted:
            tell(watches, machine)
        applied += between - started
        told += time.thread_time() - between
    machine.changes.ignore()
    puts = len(entries) * COMMANDS / 1e6
    return applied / puts, told / puts


def main() -> None:
    """Runs the benchmark and prints one line for each case."""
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
        print(f"{'':26}   apply    tell   us for a put")
        for number, (name, wanted) in enumerate(cases()):
            part = entries[number * options.entries : (number + 1) * options.entries]
            if options.profile:
                profile.enable()
            applied, told = measure(machine, overlay, part, wanted)
            profile.disable()
            print(f"{name:26} {applied:7.2f} {told:7.2f}")
        watches = GroupWatches()
        late = watch(1, (1, *EVERYTHING, False), 2)
        watches.begin(late)
        watches.join(late)
        started = time.thread_time()
        tell(watches, machine)
        each = (time.thread_time() - started) / (machine.changes.next_position[0] - 2) * 1e6
        print(f"{'the history, for an event':26} {'':7} {each:7.2f}")
        if options.profile:
            pstats.Stats(profile).sort_stats("tottime").print_stats(25)
        engine.close()


if __name__ == "__main__":
    main()
