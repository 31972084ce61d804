"""The machines of a cluster, its application, and the shell of its administrator."""

import asyncio
import json
import random
import re
import shutil
from collections.abc import Iterable
from pathlib import Path

from kvorum import TLS, AsyncClient, KvorumError, fault_tolerance_of
from tests.integration.life.application import LOCK, Application, Progress
from tests.integration.life.machine import Machine
from tests.integration.life.manual import Section
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, eventually
from tests.kit.docs import completed

ADMINISTRATOR, APPLICATION = "ann", "dan"
"""The users in the manual's examples."""

AS_ROOT = re.compile(r"runuser -u kvorum -- |/opt/kvorum/bin/")
"""The parts of a command that need the system user or the installation of a real machine."""
EXAMPLE_VALUE = re.compile(r"10\.0\.\d\.\d|example\.org|(?<![\w/])/(etc|var|mnt|opt)/")
TEST_MACHINE_PROBLEM = re.compile(r"slow|writes durable|MiB are free|open files|clock|stalled")
"""The findings of ``doctor`` that a busy test machine causes."""


class Site:
    """Commands run in `directory`, which stands for the administrator's machine."""

    def __init__(self, directory: Path, chance: random.Random) -> None:
        self.directory = directory
        self.chance = chance
        self.certificates = directory / "kvorum-certs"
        self.machines: list[Machine] = []
        """The machines of the current members."""
        self.application = Application(self.tls(APPLICATION))
        self._all_machines: list[Machine] = []

    @property
    def endpoints(self) -> str:
        return ",".join(machine.address for machine in self.machines)

    @property
    def initial_cluster(self) -> str:
        """The current members, in the format of the option with this name."""
        return ",".join(f"{machine.name}={machine.address}" for machine in self.machines)

    @property
    def variables(self) -> dict[str, str]:
        """The environment of the administrator's shell."""
        tls = self.tls(ADMINISTRATOR)
        return {
            "KVORUM_ENDPOINTS": self.endpoints,
            "KVORUM_TLS_CA": str(tls.ca),
            "KVORUM_TLS_CERTIFICATE": str(tls.certificate),
            "KVORUM_TLS_KEY": str(tls.key),
        }

    def home(self, user: str) -> Path:
        """Return the directory with the TLS files of `user`."""
        return self.directory / user

    def tls(self, user: str) -> TLS:
        home = self.home(user)
        return TLS(ca=home / "ca.pem", certificate=home / f"{user}.pem", key=home / f"{user}.key")

    def client(self) -> AsyncClient:
        """Return a client of the administrator."""
        tls = self.tls(ADMINISTRATOR)
        return AsyncClient(self.endpoints, tls=tls, timeout=WAIT_TIMEOUT_SECONDS)

    async def sh(
        self, command: str, on: Machine | None = None, codes: Iterable[int] = (0,), **variables: str
    ) -> str:
        """Run `command` with ``sh``, check its exit code, and return its output."""
        if on:
            command = on.localize(AS_ROOT.sub("", command))
        checked = command.replace(str(self.directory), "SITE")
        assert not EXAMPLE_VALUE.search(checked), f"an example value remains in {command!r}"
        # The default timeout is too short for a test machine that stalls.
        patient = re.sub(r"^kvorum ", f"kvorum --timeout {WAIT_TIMEOUT_SECONDS:.0f}s ", command)
        done = await asyncio.to_thread(
            completed, patient, self.directory, **self.variables | variables
        )
        transcript = f"$ {command}\n{done.stdout}"
        self.log(transcript)
        assert done.returncode in codes, f"exit code {done.returncode}\n{transcript}"
        return done.stdout

    def log(self, text: str) -> None:
        with (self.directory / "operator.log").open("a") as file:
            print(text.rstrip("\n"), file=file)

    def copy(self, names: Iterable[str], target: Path) -> None:
        """Copy files from the CA's directory to the directory `target`."""
        target.mkdir(exist_ok=True)
        for name in names:
            # A rename, so that a running program never reads half of a file.
            shutil.copy(self.certificates / name, target / "new")
            (target / "new").rename(target / name)

    async def new_machine(self) -> Machine:
        """Set up a machine with a certificate, but do not start its node."""
        machine = Machine(self.directory, len(self._all_machines) + 1)
        self._all_machines.append(machine)
        machine.install()
        examples = {"n1": machine.name, "db1.example.org --host 10.0.0.1": machine.host}
        await self.sh(Section("security.md", "TLS").command("cert node", examples))
        self.copy(["ca.pem", f"{machine.name}.pem", f"{machine.name}.key"], machine.etc)
        return machine

    async def healthy(self, failures: int = 1) -> None:
        """Wait until exactly `machines` are members, and tolerate `failures` if there are three."""
        names = sorted(machine.name for machine in self.machines)

        async def is_healthy() -> bool:
            for machine in self.machines:
                assert machine.running, f"{machine.name} has exited:\n{machine.log[-2000:]}"
            try:
                status = await kv.cluster_status(timeout=2)
                if sorted(node.name for node in status.nodes) != names:
                    return False
                membership = await kv.membership()
            except KvorumError:
                return False
            return (
                membership.settled
                and not membership.expected
                and sorted(member.name for member in membership.members) == names
                and all(group.leader for node in status.nodes for group in node.groups)
                and fault_tolerance_of(status).failures == (failures if len(names) >= 3 else 0)
            )

        async with self.client() as kv:
            await eventually(is_healthy, f"{', '.join(names)} are healthy")

    async def restart_nodes(self) -> None:
        """Restart one node at a time, in a random order."""
        for machine in self.chance.sample(self.machines, len(self.machines)):
            await machine.stop()
            machine.start()
            await self.healthy()

    async def save_backup(self) -> Path:
        """Replace the nightly backup, and return its path."""
        file = self.directory / "nightly.kvb"
        file.unlink(missing_ok=True)
        await self.sh(Section("backup.md", "Save a backup").command("backup save"))

        # Until the catalog has the time, it is lost with the disk of the node that served it.
        async def is_recorded() -> bool:
            status = await kv.cluster_status()
            return all(one.backup_at for node in status.nodes for one in node.groups if one.group)

        async with self.client() as kv:
            await eventually(is_recorded, "all nodes know of a backup")
        return file

    async def resume(self, between: tuple[Progress, Progress] | None = None) -> None:
        """Start the application on a restored or recovered cluster, and back that cluster up.

        The application's lock may have survived its holder, so break it.
        """
        stuck = Section("troubleshooting.md", "A lock is stuck")
        listed = json.loads(await self.sh(f"{stuck.command('locks list')} --output json"))
        for lock in listed["locks"]:
            if lock["name"] == LOCK:
                await self.sh(stuck.command("locks break", {"NAME": LOCK, "TOKEN": lock["token"]}))
        await self.application.start(self.endpoints, between)
        await self.save_backup()

    async def level(self) -> int:
        """Return the cluster's feature level."""
        async with self.client() as kv:
            return (await kv.membership()).level

    async def remedy_for(self, finding: str) -> str:
        """Wait until ``doctor`` reports a problem with `finding`, and return its remedy."""
        remedies: list[str] = []

        async def is_reported() -> bool:
            output = await self.sh("kvorum -o json doctor", codes=range(256))
            problems = json.loads(output)["problems"] if output.startswith("{") else []
            remedies.extend(one["remedy"] for one in problems if finding in one["text"])
            return bool(remedies)

        await eventually(is_reported, f"doctor reports {finding!r}; see operator.log")
        return remedies[0]

    async def check_doctor(self) -> None:
        """Wait until ``doctor`` reports no problem of the cluster."""

        async def finds_nothing() -> bool:
            report = json.loads(await self.sh("kvorum -o json doctor", codes=(0, 10)))
            return report["tolerated_failures"] == 1 and all(
                problem["severity"] == "note" or TEST_MACHINE_PROBLEM.search(problem["text"])
                for problem in report["problems"]
            )

        await eventually(finds_nothing, "doctor reports no problem; see operator.log")

    async def end(self) -> None:
        """Stop the application and kill all nodes."""
        try:
            await self.application.abort()
        finally:
            for machine in self._all_machines:
                machine.end()
