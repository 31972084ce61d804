"""Three ZooKeeper nodes with default options, and the workloads with kazoo's recipes."""

import logging
import shutil
from contextlib import ExitStack
from pathlib import Path

from bench.blocking import data
from bench.blocking.workers import Servers
from tests.kit.cluster import free_ports
from tests.kit.server_process import ServerProcess

NAME = "ZooKeeper"
DEBIAN_PACKAGE = "zookeeper"
LIBRARY = "kazoo"

JAR = Path("/usr/share/java/zookeeper.jar")
MAIN_CLASS = "org.apache.zookeeper.server.quorum.QuorumPeerMain"


def is_installed() -> bool:
    """Return whether the server can be started."""
    return JAR.exists() and shutil.which("java") is not None


async def start(directory: Path, stack: ExitStack) -> Servers:
    """Start the nodes, which run until `stack` exits."""
    ports = {number: free_ports(3) for number in (1, 2, 3)}
    common = ["initLimit=10", "syncLimit=5", "admin.enableServer=false"]
    for number, (_, peer_port, election_port) in ports.items():
        common.append(f"server.{number}=127.0.0.1:{peer_port}:{election_port}")

    addresses, pids = [], []
    for number, (port, _, _) in ports.items():
        home = directory / f"zookeeper{number}"
        home.mkdir()
        options = [*common, f"dataDir={home}", f"clientPort={port}", "clientPortAddress=127.0.0.1"]
        (home / "zoo.cfg").write_text("\n".join(options))
        (home / "myid").write_text(str(number))
        command = ["java", "-Xmx1g", "-cp", str(JAR), MAIN_CLASS, str(home / "zoo.cfg")]
        node = stack.enter_context(ServerProcess(home.name, command, home / "output").started())
        addresses.append(f"127.0.0.1:{port}")
        pids.append(node.pid)
    return Servers(",".join(addresses), tuple(pids))


class Workloads:
    """The workloads of one worker."""

    def __init__(self, endpoints: str, worker: int) -> None:
        from bench.blocking.kazoo_client import Client

        logging.getLogger("kazoo").setLevel(logging.ERROR)  # it connects while the nodes start
        self._zk = Client(endpoints)
        self._zk.start(data.TIMEOUT_SECONDS)
        self._own_lock = data.own_lock(worker)
        self._balance = data.BALANCES[worker]
        self._counter = self._zk.Counter(data.COUNTER)
        self._jobs = self._zk.LockingQueue("/jobs")
        if worker == 0:
            for path in (data.KEY, *data.ACCOUNTS, *data.BALANCES):
                self._zk.create(path, b"0")
            self._zk.Lock(data.HELD_LOCK).acquire()

    def get(self) -> None:
        # kvorum's reads are never stale. A session's requests are served in order, so the response
        # to the get implies that the sync has completed.
        self._zk.sync_async(data.KEY)
        self._zk.get(data.KEY)

    def put(self) -> None:
        self._zk.set(data.KEY, data.VALUE)

    def lock(self) -> None:
        with self._zk.Lock(self._own_lock):
            pass

    def contended(self) -> None:
        with self._zk.Lock(data.SHARED_LOCK):
            pass

    def failed_try(self) -> None:
        assert not self._zk.Lock(data.HELD_LOCK).acquire(blocking=False)

    def update(self) -> None:
        lock = self._zk.Lock(self._own_lock)
        with lock:
            # The acquisition was a write, so this session's reads need no sync.
            balance, _ = self._zk.get(self._balance)
            transaction = self._zk.transaction()
            transaction.check(f"{lock.path}/{lock.node}", 0)
            transaction.set_data(self._balance, b"%d" % (int(balance) + 1))
            assert _succeeded(transaction.commit())

    def counter(self) -> None:
        self._counter += 1

    def transfer(self) -> None:
        amounts = data.random_transfer()
        while True:
            transaction = self._zk.transaction()
            for path, amount in amounts.items():
                balance, stat = self._zk.get(path)
                transaction.set_data(path, b"%d" % (int(balance) + amount), stat.version)
            if _succeeded(transaction.commit()):
                return

    def queue(self) -> None:
        self._jobs.put(data.VALUE)
        assert self._jobs.get(data.TIMEOUT_SECONDS)
        assert self._jobs.consume()


def _succeeded(results: list[object]) -> bool:
    return not any(isinstance(result, Exception) for result in results)
