"""The procedures that restore a backup or an archive, from backup.md and partitions.md."""

import asyncio
import json
import os
import re
import shlex
import shutil
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

from kvorum_proto.levels import FEATURE_LEVEL, OLDEST_LEVEL
from tests.integration.life.manual import Section
from tests.integration.life.site import ADMINISTRATOR, Site
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, NodeProcess, eventually
from tests.kit.fork_server import KVORUM

EXAMPLE_CLUSTER = "n1=10.0.0.1:7400,n2=10.0.0.2:7400,n3=10.0.0.3:7400"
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
    section = Section("partitions.md", "Change the number of partitions")
    count = await _partitions(site) + 1
    await site.application.stop()
    save = section.command("backup save")
    await site.sh(save)
    file = site.directory / save.split()[-1]
    await _restore(site, file, section.command("^--partitions", {"16": count}))
    file.unlink()
    assert await _partitions(site) == count
    await site.resume()


async def restore_to_time(site: Site) -> None:
    """Restore an archive to a time before some changes of access, and repeat the changes."""
    archive = site.directory / "archive"
    predates_auth = site.chance.random() < 0.5
    async with site.client() as kv:
        for user in LEAVERS:
            await kv.add_user(user, roles=["application"])
        if predates_auth:
            await site.sh("kvorum auth disable")
            await kv.remove_user(ADMINISTRATOR)
    async with _following(site, archive):
        await _wait_for_archive(site, archive, datetime.now(UTC))
        before, time = site.application.progress, datetime.now(UTC)
        await site.application.advance()
        if predates_auth:
            await site.sh(Section("deploy.md", "systemd").command("auth enable"))
        # A new client, because the removal of the administrator has invalidated the first one.
        async with site.client() as kv:
            for user in LEAVERS:
                await kv.remove_user(user)
            accounts = await kv.accounts()
        await _wait_for_archive(site, archive, datetime.now(UTC))
    await site.application.stop()

    example = {"yesterday 17:00": time.isoformat()}
    command = Section("backup.md", "Restore to a time").command("--to", example)
    output = await _restore(site, archive, re.search(r"--to '.*'", command)[0])
    for printed in re.findall(r"^  (kvorum .*)", output, re.MULTILINE):
        await site.sh(printed)
    async with site.client() as kv:
        repeated = await kv.accounts()
    assert (repeated.enabled, repeated.users) == (True, accounts.users)
    shutil.rmtree(archive)
    await site.resume((before, before))


async def _restore(site: Site, source: Path, options: str = "") -> str:
    """Restore `source` on all machines, and return the output of the last restore command."""
    section = Section("backup.md", "Restore on several machines")
    level = FEATURE_LEVEL
    if await site.level() < level and site.chance.random() < 0.5:
        level = OLDEST_LEVEL
        options += " " + Section("upgrades.md", "The feature level").command("^--initial-level")
    for machine in site.machines:
        await machine.stop()
        await site.sh(section.command("^mv "), machine)
    now = (await site.sh(section.command("^date "))).strip()
    for machine in site.machines:
        examples = {"--name n1": f"--name {machine.name}", EXAMPLE_CLUSTER: site.initial_cluster}
        if source.is_dir():
            examples["/var/lib/kvorum/restore.kvb"] = source
        else:
            await site.sh(section.command("^install ", {"nightly.kvb": source.name}), machine)
        command = f"{section.command('backup restore', examples)} {options}"
        output = await site.sh(command, machine, NOW=now)
        if not source.is_dir():
            await site.sh(section.command("^rm "), machine)
    for machine in site.machines:
        machine.start()
    await site.healthy()
    assert await site.level() == level
    await site.sh(section.command("kvorum status"))
    await site.sh(section.command("kvorum verify"))
    for machine in site.machines:
        shutil.rmtree(machine.data.with_name("data.old"))
    return output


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
