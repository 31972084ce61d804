"""The procedures that restore a backup or an archive, from backup.md and partitions.md."""

import asyncio
import itertools
import json
import os
import shlex
import shutil
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

from kvorum import KvorumError
from tests.integration.life.machine import Machine
from tests.integration.life.manual import Section
from tests.integration.life.site import ADMINISTRATOR, APPLICATION, Site
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, NodeProcess, eventually
from tests.kit.fork_server import KVORUM

LEAVERS = ("CORP\\dave", "o'neil; false")
"""Users whose names a shell misreads unless they are quoted."""


async def restore_backup(site: Site) -> None:
    """Restore a backup that was saved while the application ran."""
    before = site.application.progress
    file = await site.save_backup()
    after = site.application.progress
    await site.application.advance()
    await site.application.stop()
    await _restore(site, file)
    await site.resume((before, after))


async def change_partitions(site: Site) -> None:
    """Add a partition, while a forgotten client keeps writing."""
    section = Section("partitions.md", "Change the number of partitions")
    count = await _partitions(site) + 1
    await site.application.stop()
    save = section.command("backup save")
    file = site.directory / next(word for word in save.split() if word.endswith(".kvb"))
    async with _forgotten_writer(site) as acknowledged:
        await site.sh(save)
        await _restore(site, file, section.command("^--partitions", {"16": count}))
    file.unlink()
    assert await _partitions(site) == count
    async with site.client() as kv:
        assert all((await kv.get_many(acknowledged)).values()), "an acknowledged write is lost"
        await kv.delete_range(prefix="forgotten/")
    await site.resume()


@asynccontextmanager
async def _forgotten_writer(site: Site) -> AsyncIterator[list[str]]:
    """Write new keys during the block, and provide the list of the acknowledged ones."""
    acknowledged: list[str] = []

    async def write() -> None:
        for number in itertools.count():
            with suppress(KvorumError):
                await kv.put(f"forgotten/{number}", "", timeout=1)
                acknowledged.append(f"forgotten/{number}")
            await asyncio.sleep(0.005)

    async def has_written() -> bool:
        await asyncio.sleep(0.01)
        return bool(acknowledged)

    async with site.client() as kv:
        writer = asyncio.create_task(write())
        try:
            await eventually(has_written, "the forgotten client writes")
            yield acknowledged
        finally:
            writer.cancel()
            await asyncio.wait([writer])


async def restore_to_time(site: Site) -> None:
    """Restore an archive to a time before some changes of access, and keep these changes."""
    archive = site.directory / "archive"
    predates_auth = site.chance.random() < 0.5
    async with site.client() as kv:
        for user in LEAVERS:
            await kv.add_user(user, roles=[APPLICATION], reuse_name=True)
        if predates_auth:
            await site.sh("kvorum auth disable")
            await kv.remove_user(ADMINISTRATOR)
    async with _following(site, archive):
        await _wait_for_archive(site, archive, datetime.now(UTC))
        before, time = site.application.progress, datetime.now(UTC)
        await site.application.advance()
        if predates_auth:
            await site.sh(Section("security.md", "Enabling auth").command("auth enable"))
        # A new client, because the removal of the administrator has invalidated the first one.
        async with site.client() as kv:
            for user in LEAVERS:
                await kv.remove_user(user)
            accounts = await kv.accounts()
        await _wait_for_archive(site, archive, datetime.now(UTC))
    await site.application.stop()

    example = {"yesterday 17:00": time.isoformat()}
    to = Section("backup.md", "Restore to a time").command("--to", example)
    await site.sh(f"kvorum backup restore {archive} {to} --dry-run", codes=range(1, 256))
    access = Section("backup.md", "Later changes of access").command("latest")
    await _restore(site, archive, f"{to} {access}")
    async with site.client() as kv:
        repeated = await kv.accounts()
    assert (repeated.enabled, repeated.users) == (True, accounts.users)
    shutil.rmtree(archive)
    await site.resume((before, before))


async def _restore(site: Site, source: Path, options: str = "") -> None:
    """Restore `source` on a random machine. Sometimes make one of an operator's mistakes."""
    section = Section("backup.md", "Restore")
    example = {"nightly.kvb": source}
    restored, *others = site.chance.sample(site.machines, len(site.machines))
    restore = f"{section.command('restore .* --config', example)} {options}"
    reset = section.command("reset")
    async with site.client() as kv:
        replicas = (await kv.membership()).replicas
    await site.sh(f"{section.command('--dry-run', example)} {options}", restored)
    forgotten = others[: site.chance.randrange(3)]
    for machine in site.machines:
        machine.configure(initial_level=None)
        if machine not in forgotten:
            await machine.stop()
    if site.chance.random() < 0.5:
        await _interrupt(site, restore, restored)
    await site.sh(restore, restored)
    stopped = [machine for machine in others if machine not in forgotten]
    for machine in stopped:
        await site.sh(reset, machine)
    for machine in site.chance.sample([restored, *stopped], len(stopped) + 1):
        machine.start()
        await asyncio.sleep(site.chance.choice((0, 1)))
    for machine in forgotten:
        await _await_complaint(machine, restored)
        await machine.stop()
        await site.sh(reset, machine)
        machine.start()
    await site.healthy()
    await site.sh(section.command("kvorum verify"))
    async with site.client() as kv:
        assert (await kv.membership()).replicas == replicas
    for machine in site.machines:
        assert (machine.data / "old-1/log").is_dir()
        for old in machine.data.glob("old-*"):
            shutil.rmtree(old)


async def _interrupt(site: Site, restore: str, machine: Machine) -> None:
    """Kill the command `restore` and its subprocess once they have started to load the data."""
    _, *arguments = shlex.split(machine.localize(restore))
    process = NodeProcess.fork_server.start(
        KVORUM, arguments, os.environ | site.variables, output=site.directory / "killed.log"
    )
    staging = machine.data / "state/restoring"
    while process.poll() is None and not staging.exists():
        await asyncio.sleep(0.001)
    await asyncio.sleep(site.chance.uniform(0, 0.05))
    with suppress(OSError):  # the command has ended
        children = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text()
        for child in children.split():
            os.kill(int(child), signal.SIGKILL)
    await asyncio.to_thread(process.wait, WAIT_TIMEOUT_SECONDS)


async def _await_complaint(forgotten: Machine, restored: Machine) -> None:
    """Wait until the node with old data names the remedy."""

    async def names_remedy() -> bool:
        await asyncio.sleep(0.05)
        assert forgotten.running, f"{forgotten.name} has exited:\n{forgotten.log[-2000:]}"
        return f"{restored.name} was restored" in forgotten.log.rpartition("] serving")[2]

    await eventually(names_remedy, f"{forgotten.name} reports its old data")


async def _partitions(site: Site) -> int:
    async with site.client() as kv:
        return len((await kv.membership()).groups) - 1


@asynccontextmanager
async def _following(site: Site, archive: Path) -> AsyncIterator[None]:
    section = Section("backup.md", "Continuous backup")
    _, *arguments = shlex.split(section.command("backup follow", {"/mnt/backups/prod": archive}))
    process = NodeProcess.fork_server.start(
        KVORUM,
        [*arguments, "--interval", "1s"],
        os.environ | site.variables,
        output=site.directory / "follow.log",
    )
    try:
        yield
    finally:
        process.send_signal(signal.SIGTERM)
        await asyncio.to_thread(process.wait, WAIT_TIMEOUT_SECONDS)


async def _wait_for_archive(site: Site, archive: Path, time: datetime) -> None:
    section = Section("backup.md", "Check a backup")
    inspect = section.command("inspect /mnt", {"/mnt/backups/prod": archive})

    async def has_passed() -> bool:
        await asyncio.sleep(1)  # the interval of `follow`
        output = await site.sh(f"{inspect} --output json", codes=range(256))
        clusters = json.loads(output)["clusters"] if output.startswith("{") else []
        ends = [period["to"] for cluster in clusters for period in cluster["periods"]]
        return any(datetime.fromisoformat(end) > time + timedelta(seconds=1) for end in ends)

    await eventually(has_passed, f"the archive extends beyond {time}")
