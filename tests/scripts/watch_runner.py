"""Run golden scripts for watches, with the commands of ``kv_runner`` and these:

    watch NAME KEY [END] [since=REVISION] [previous] [without_puts] [without_deletes]
    park NAME           pause the delivery of events to a watch
    join NAME           resume the delivery of events to a paused watch
    end NAME            cancel a watch
    deliver [EFFORT]    print each watch's new events, and the compacted watches
    where               print the watches, grouped by the next event that they need

EFFORT is a number that limits the work of one ``deliver``, so that some events may remain pending.

Events are printed as ``put key=value @revision`` and ``delete key @revision``, with the previous
value in brackets.
"""

from kvorum_proto.kv_pb2 import WatchEvent, WatchEvents
from kvorum_server.kv.watches.watch import GroupWatch, GroupWatches, WatchFilter
from tests.scripts.kv_runner import Runner, is_option, raw, text

PLENTY = 1_000_000


class WatchRunner(Runner):
    """Runs script commands on one state machine and its watches."""

    def __init__(self) -> None:
        super().__init__()
        self.watches = GroupWatches()
        self.named: dict[str, GroupWatch] = {}
        self.harness.machine.changes.listen()

    def run(self, command: list[str]) -> list[str]:
        name, *words = command[0].split(" ")
        match name:
            case "watch":
                self.watch(*words)
                return []
            case "park":
                self.watches.park(self.named[words[0]])
                return []
            case "join":
                self.watches.join(self.named[words[0]])
                return []
            case "end":
                self.watches.end(self.named.pop(words[0]))
                return []
            case "deliver":
                return [f"{command[0]} -> {self.deliver(int(words[0]) if words else PLENTY)}"]
            case "where":
                return [f"where -> {self.where()}"]
            case _:
                return super().run(command)

    def watch(self, name: str, key: str, *words: str) -> None:
        """Create a watch and add it to a watch group."""
        options = dict(word.split("=", 1) for word in words if is_option(word))
        flags = {"previous", "without_puts", "without_deletes"}.intersection(words)
        ends = [word for word in words if not is_option(word) and word not in flags]
        watch_filter = WatchFilter(
            raw(key), raw(ends[0]) if ends else b"", **dict.fromkeys(flags, True)
        )
        position = self.harness.machine.changes.next_position
        if "since" in options:
            position = (int(options["since"]), 0)
        watch = self.named[name] = GroupWatch(1, len(self.named), watch_filter, position)
        self.watches.begin(watch)
        self.watches.join(watch)

    def deliver(self, effort: int) -> str:
        """Advance all watches and return the events that each one receives."""
        names = {watch: name for name, watch in self.named.items()}
        changes = self.harness.machine.changes
        delivered = []
        for watch in self.watches.too_old(changes):
            self.watches.end(watch)
            del self.named[names[watch]]
            delivered.append(f"{names[watch]}: compacted below {changes.oldest_revision}")
        self.watches.advance(changes, effort)
        for watch, events in self.watches.take_queued():
            shown = ", ".join(map(event, WatchEvents.FromString(events).events))
            delivered.append(f"{names[watch]}: {shown}")
        changes.listen()
        self.watches.check_invariants()
        return " | ".join(delivered) or "nothing"

    def where(self) -> str:
        """Format the names of the watches, grouped and sorted by the next event that they need."""
        names = {watch: name for name, watch in self.named.items()}
        groups: dict[tuple[int, int], list[str]] = {}
        for watch in self.watches.members:
            if watch.watch_group is not None:
                groups.setdefault(watch.watch_group.position, []).append(names[watch])
        return " | ".join(
            f"{revision}.{number}: {' '.join(sorted(members))}"
            for (revision, number), members in sorted(groups.items())
        )


def event(delivered: WatchEvent) -> str:
    """Format an event."""
    item = delivered.item
    before = f" [{text(delivered.previous.value)}]" if delivered.HasField("previous") else ""
    if not item.version:
        return f"delete {text(item.key)} @{item.mod_revision}{before}"
    return f"put {text(item.key)}={text(item.value)} @{item.mod_revision}{before}"
