"""``python -m bench.turns``: measure the CPU time that a put costs each node, excluding I/O.

Three ``ReplicaManager`` instances run in one process with real engines, but without sockets, log
files or threads: messages arrive, and writes become durable, without delay. The benchmark
measures thread CPU time, which is insensitive to other load. A real node also spends time on
network and log file I/O.

``--puts`` sets the number of puts per entry, and ``--profile`` prints a profile.
"""

import argparse
import cProfile
import pstats
import random
import tempfile
import time
from collections import deque
from pathlib import Path

from kvorum_proto.command_pb2 import CommandBatch, Put, Result, SessionOpen, Submission
from kvorum_server.config.options import Config
from kvorum_server.events import Appended, Bootstrapped, Event, Proposed, Received, Ticked
from kvorum_server.multigroup.replica_manager import ReplicaManager
from kvorum_server.placement.bootstrap import make_bootstrap
from kvorum_server.storage.recovery import Recovered
from kvorum_server.storage.rocksdb import RocksEngine
from kvorum_server.storage.wal import Position
from kvorum_server.types import NodeId

IDENTITIES = (1, 2, 3)
CLIENT = 7
GROUP = 1
FREE_BYTES = 1 << 40
ELECTION_WAIT_TICKS = 200


class Nodes:
    """Three replica managers. `seconds` and `turns` count each one's CPU time and `turn` calls."""

    def __init__(self, directory: Path, config: Config) -> None:
        self.now_ms = 1000
        self.seconds = dict.fromkeys(IDENTITIES, 0.0)
        self.turns = dict.fromkeys(IDENTITIES, 0)
        self.results: list[bytes] = []
        self._waiting: deque[tuple[NodeId, Event]] = deque()
        self._engines = [RocksEngine(directory / str(node), config) for node in IDENTITIES]
        self.managers = {
            node: ReplicaManager(
                config=config,
                engine=engine,
                recovered=Recovered(node, 1, None, {}, {}, 0, True, Position(0, 0)),
                randomness=random.Random(node),
            )
            for node, engine in zip(IDENTITIES, self._engines, strict=True)
        }

    def bootstrap(self) -> NodeId:
        """Bootstrap the cluster and return its leader."""
        names = {f"n{node}": node for node in IDENTITIES}
        bootstrap_record = make_bootstrap(
            cluster_id=b"c" * 16,
            members=tuple((name, f"{name}:7400") for name in names),
            identities=names,
            partitions=1,
            replicas=len(IDENTITIES),
            protocol="raft",
            initial_cluster_hash=b"h" * 16,
            settings=Config(),
        )
        for node in IDENTITIES:
            self.post(node, Bootstrapped(bootstrap_record))
        for _ in range(ELECTION_WAIT_TICKS):
            self.now_ms += Config().tick_ms
            for node in IDENTITIES:
                self.post(node, Ticked(FREE_BYTES))
            self.run_until_idle()
        return next(
            node for node, manager in self.managers.items() if manager.replicas[GROUP].is_leader
        )

    def post(self, node: NodeId, event: Event) -> None:
        """Queue an event for a node."""
        self._waiting.append((node, event))

    def run_until_idle(self) -> None:
        """Process the queued events one at a time until no work is left."""
        while self._waiting:
            node, event = self._waiting.popleft()
            events = [event]
            again = True
            while again:
                again, events = self._turn(node, events), []

    def _turn(self, node: NodeId, events: list[Event]) -> bool:
        started = time.thread_time()
        effects = self.managers[node].turn(self.now_ms, events)
        self.seconds[node] += time.thread_time() - started
        self.turns[node] += 1
        for target, envelopes in effects.messages.items():
            self.post(target, Received(node, tuple(envelopes)))
        if effects.append is not None:
            self.post(node, Appended(effects.append.number))
        for reply in effects.replies:
            self.results += reply.results
        return effects.again

    def close(self) -> None:
        """Close the engines."""
        for engine in self._engines:
            engine.close()


def measure(nodes: Nodes, leader: NodeId, rounds: int, puts: int, keys: int) -> None:
    """Commit `rounds` entries of `puts` puts each, one after another."""
    opening = CommandBatch(submissions=[Submission(session_open=SessionOpen())])
    nodes.post(leader, Proposed(CLIENT, GROUP, (1,), opening.SerializeToString()))
    nodes.run_until_idle()
    session = Result.FromString(nodes.results.pop()).session_open.session
    generator = random.Random(1)
    sequence = 1
    for node in IDENTITIES:
        nodes.seconds[node] = nodes.turns[node] = 0
    for _ in range(rounds):
        batch = CommandBatch()
        for _ in range(puts):
            put = Put(key=b"key/%09d" % generator.randrange(keys), value=generator.randbytes(256))
            batch.submissions.add(
                session=session, sequence=sequence, acknowledged_below=sequence, put=put
            )
            sequence += 1
        ids = tuple(range(puts))
        nodes.post(leader, Proposed(CLIENT, GROUP, ids, batch.SerializeToString()))
        nodes.run_until_idle()
        assert len(nodes.results) == puts, f"only {len(nodes.results)} of {puts} puts got a result"
        nodes.results.clear()


def main() -> None:
    """Run the benchmark and print one line per node."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--puts", type=int, default=1, help="puts per entry")
    parser.add_argument("--rounds", type=int, default=3000, help="entries")
    parser.add_argument("--keys", type=int, default=10_000)
    parser.add_argument("--profile", action="store_true")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        nodes = Nodes(Path(directory), Config())
        leader = nodes.bootstrap()
        profile = cProfile.Profile()
        if options.profile:
            profile.enable()
        measure(nodes, leader, options.rounds, options.puts, options.keys)
        if options.profile:
            profile.disable()
            pstats.Stats(profile).sort_stats("tottime").print_stats(45)
        for node in IDENTITIES:
            role = "leader" if node == leader else "follower"
            turns = nodes.turns[node] / options.rounds
            each = nodes.seconds[node] / options.rounds / options.puts * 1e6
            print(f"{role:8} {turns:4.1f} turns per entry, {each:7.1f} us per put")
        nodes.close()


if __name__ == "__main__":
    main()
