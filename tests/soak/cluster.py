"""The cluster of a soak run, and the operations that an administrator performs on it."""

import asyncio
import contextlib
import os
import shutil
import signal
import ssl
from collections.abc import Sequence
from pathlib import Path

from kvorum import AsyncClient, KvorumError, NodeStatus
from kvorum_proto.wire.backup_file import BackupReader, ItemsBlock
from tests.chaos.node_logs import NodeLog
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, Location, NodeProcess, eventually
from tests.kit.cpu_time import cpu_seconds
from tests.kit.guarded import PASSWORD, GuardedCluster
from tests.simulator.checks.checkers import require
from tests.simulator.checks.isolation import check_total
from tests.soak.apis import ETCD_TAG, TAG, USER
from tests.soak.load import ACCOUNTS, DATA, DOCUMENTS
from tests.soak.size import Size

NODE_PROGRAM = "tests.soak.node"
SESSION_SECONDS = 30
HISTORY_SECONDS = 30

# With the defaults, caches and histories grow for an hour or longer, which would hide a leak.
# With these values, they reach their limits in about a minute.
OPTIONS = (
    *("--partitions", "2", "--etcd-tag", ETCD_TAG, "--log-format", "json"),
    *("--session-idle-ms", str(1000 * SESSION_SECONDS)),
    *("--request-id-retention-ms", "30000", "--transaction-outcome-retention-ms", "30000"),
    *("--state-hash-interval-ms", "30000", "--log-tail-entries", "200"),
    *("--log-retention-bytes", "2MiB"),
    *("--checkpoint-bytes", "256KiB", "--segment-bytes", "256KiB", "--log-bytes-max", "4MiB"),
    *("--memtable-bytes", "1MiB", "--row-cache-bytes", "1MiB", "--block-cache-bytes", "1MiB"),
)


class SoakCluster(GuardedCluster):
    """Three nodes with TLS, auth and two partitions. A failed operation raises an exception."""

    def __init__(self, directory: Path, size: Size) -> None:
        self._size = size
        # A Go client resumes its watch only after its login, which can take `settle_seconds`.
        history_seconds = HISTORY_SECONDS + round(size.settle_seconds)
        self._node_options = (
            *OPTIONS,
            *("--history-age-ms", str(1000 * history_seconds)),
            *("--token-lifetime-ms", str(1000 * size.token_seconds)),
        )
        super().__init__(directory, options=self._node_options)
        for node in self.nodes:
            node.program = NODE_PROGRAM
        self._directory = directory
        self._survivor: NodeProcess | None = None
        self._backups = 0
        self.user_files = self.authority.user(USER)
        self.admin = AsyncClient(self.endpoints, timeout=WAIT_TIMEOUT_SECONDS, tls=self.client_tls)

    async def ready(self) -> None:
        """Enable auth, and add the unprivileged users that send the load."""
        await super().ready()
        await self.admin.add_role(USER)
        for prefix in (TAG, DATA):
            await self.admin.grant(USER, prefix=prefix, read=True, write=True)
        for user in (*map(self._size.user, range(self._size.users)), USER):
            await self.admin.add_user(user, password=PASSWORD, roles=[USER])

        async def user_is_known() -> bool:
            for node in self.nodes:
                client = AsyncClient(node.address, tls=self._certificate(USER))
                try:
                    async with client as kv:
                        await kv.get(f"{DATA}ready")
                except KvorumError:
                    return False
            return True

        await eventually(user_is_known, f"all nodes know the user {USER}")

    async def restart_all(self) -> None:
        """Restart the nodes one at a time."""
        for node in self.nodes:
            await self._restart(node)

    async def restart_two(self) -> None:
        """Restart two of the three nodes, one at a time.

        Every call skips the same node, so that its memory and resource leaks can accumulate.
        """
        for node in await self._restartable():
            await self._restart(node)

    async def _restartable(self) -> list[NodeProcess]:
        if self._survivor is None:
            # The leader of the busiest partition runs the most code that could leak.
            self._survivor = await self.leader((await self.admin.partition_of(TAG)).group)
        return [node for node in self.nodes if node is not self._survivor]

    async def _restart(self, node: NodeProcess) -> None:
        node.signal(signal.SIGTERM)

        async def has_exited() -> bool:
            return not node.running

        await eventually(has_exited, f"{node.name} exits after SIGTERM")
        code = node.wait()
        require(code == 0, f"{node.name} exited with code {code} after SIGTERM")
        node.start(*self.flags(node.name))
        await self._caught_up(node)
        await asyncio.sleep(self._size.settle_seconds)

    async def _caught_up(self, node: NodeProcess) -> None:
        """Wait until `node` has applied all entries that the other nodes have committed by now."""
        committed: dict[int, int] = {}
        for status in (await self.admin.cluster_status()).nodes:
            for group in status.groups:
                committed[group.group] = max(group.commit, committed.get(group.group, 0))

        async def has_applied() -> bool:
            await asyncio.sleep(0.2)  # Each check opens a TLS connection, which costs CPU time.
            status = await self.status(node)
            applied = {one.group: one.applied for one in status.groups} if status else {}
            return all(applied.get(group, -1) >= index for group, index in committed.items())

        await eventually(has_applied, f"{node.name} has caught up")

    async def replace_member(self) -> None:
        """Kill a node, delete its data, and replace it with an empty node of the same name."""
        lost = (await self._restartable())[0]
        lost.kill()
        shutil.rmtree(lost.data)
        await self.admin.replace_member(lost.name)
        others = ",".join(node.address for node in self.nodes if node is not lost)
        arguments = ["--join", others, *self._node_options]
        node = NodeProcess(lost.name, Location(lost.address), self._directory, arguments)
        node.program = NODE_PROGRAM
        self.nodes[self.nodes.index(lost)] = node
        node.start(*self.flags(node.name))

        async def is_settled() -> bool:
            await asyncio.sleep(0.2)
            membership = await self.admin.membership()
            complete = len(membership.members) == len(self.nodes) and not membership.expected
            return complete and membership.settled

        await eventually(is_settled, f"{node.name} has been replaced")
        await self._caught_up(node)
        await asyncio.sleep(self._size.settle_seconds)

    async def renew_certificates(self) -> None:
        """Give each running node a new certificate, and wait until the node presents it."""
        context = ssl.create_default_context(cafile=self.ca)
        for node in self.nodes:
            pem = Path(self.authority.node(node.name).certificate).read_text()

            async def presents_certificate(node: NodeProcess = node, pem: str = pem) -> bool:
                await asyncio.sleep(0.2)
                host, port = node.address.split(":")
                _, writer = await asyncio.open_connection(host, port, ssl=context)
                presented = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
                writer.transport.abort()
                return presented == ssl.PEM_cert_to_DER_cert(pem)

            await eventually(presents_certificate, f"{node.name} presents its new certificate")

    async def back_up(self) -> None:
        """Save a backup, and verify its checksums and contents."""
        self._backups += 1
        path, marker = self._directory / "backup.kvb", b"%d" % self._backups
        await self.admin.put("backup", marker)
        with path.open("wb") as file:
            await self.admin.backup(file)
        with path.open("rb") as file:
            blocks = (
                b for b in BackupReader(file, path.name).blocks() if isinstance(b, ItemsBlock)
            )
            items = {item.key: item.value for block in blocks for item in block.items()}
        check_backup(items, marker)
        path.unlink()

    async def compare_replicas(self) -> None:
        """Verify that the replicas of each group store the same data."""
        for comparison in await self.admin.compare_states():
            require(not comparison.differs, f"the replicas differ: {comparison}")

    async def expire_sessions(self) -> None:
        """Wait until every unused session must have been deleted."""
        for _ in range(SESSION_SECONDS // 2):
            await asyncio.sleep(3)
            await self.compare_replicas()  # Each log entry deletes a limited number of sessions.

    def logged_errors(self) -> list[str]:
        """Return the errors and unexpected output in the nodes' logs."""
        logs = [NodeLog(node.name, node.log_path, 0) for node in self.nodes]
        for log in logs:
            log.read()
        return [f"{log.node} logged {line}" for log in logs for line in log.errors]

    async def measure(self, node: NodeProcess) -> dict[str, float]:
        """Return the resource use of `node`, or nothing if it is restarting."""
        try:
            status = await self.admin.status(node.address, timeout=1.0)
        except KvorumError:
            return {}
        return measure_process(node.pid) | {"disk": _disk_bytes(node.data)} | _counts(status)


def check_backup(items: dict[bytes, bytes], marker: bytes) -> None:
    """Verify that `items` are complete, consistent and include the last write, `marker`."""
    require(items.get(b"backup") == marker, "the backup lacks the write that preceded it")
    missing = [key for key in (*ACCOUNTS, *DOCUMENTS) if key.encode() not in items]
    require(not missing, f"the backup lacks {len(missing)} keys, such as {missing[:3]}")
    check_total({key: int(items[key.encode()]) for key in ACCOUNTS})


def measure_process(pid: int) -> dict[str, float]:
    """Return the memory, descriptors and CPU time of a process, or nothing if it has exited."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
        fields = dict(line.split(":", 1) for line in lines)
        # Pages of mapped files are excluded, because the kernel evicts them for other programs.
        kibibytes = sum(int(fields[name].split()[0]) for name in ("RssAnon", "VmSwap"))
        return {
            "memory": kibibytes << 10,
            "descriptors": len(os.listdir(f"/proc/{pid}/fd")),
            "CPU seconds": cpu_seconds(pid),
        }
    except OSError, KeyError:
        return {}


def measure_descriptors(nodes: Sequence[int], fleet: int) -> dict[str, float]:
    """Return the descriptors of the processes `nodes` minus those of `fleet`, if all are running.

    The fleet's connections vary by hundreds, but cancel out while both of their ends are open.
    """
    clients, *servers = (measure_process(pid).get("descriptors", 0) for pid in (fleet, *nodes))
    return {"descriptors": sum(servers) - clients} if clients and all(servers) else {}


def _counts(status: NodeStatus) -> dict[str, float]:
    return {
        "sessions": sum(group.sessions for group in status.groups),
        "leases": sum(group.leases for group in status.groups),
        "watches": status.watches,
        "streams": status.client_streams,
    }


def _disk_bytes(directory: Path) -> int:
    total = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                total += Path(parent, name).stat().st_size
    return total
