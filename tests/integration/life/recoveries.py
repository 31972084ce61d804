"""The procedures of repair.md that force a new cluster."""

import asyncio
import re
import shutil
import signal
from collections.abc import Sequence
from pathlib import Path

from tests.integration.life.machine import Machine
from tests.integration.life.manual import Section
from tests.integration.life.membership import join
from tests.integration.life.site import Site
from tests.kit.cluster import eventually


async def recover_quorum(site: Site) -> None:
    """Lose two of three or four machines while the application runs."""
    section = Section("repair.md", "Recovering from quorum loss")
    before = site.application.progress
    await _wait_for_replicas(site)
    _, _, *survivors = lost = site.chance.sample(site.machines, len(site.machines))
    for machine in lost[:2]:
        machine.lose_disk()
    await site.application.abort()
    after = site.application.progress

    for machine in survivors:
        await machine.stop()
    first, *others = survivors
    report = await site.sh(section.command("server verify", {"DIRECTORY": first.data}))
    command = section.command("server recover", {"DIRECTORY": first.data})
    await site.sh(f"{command} {_also(others)} --yes {_cluster_id(report)}")
    await _rebuild_around(site, first)
    await site.resume((before, after))


async def recover_without_logs(site: Site) -> None:
    """Start all nodes with corrupt logs, and follow the section that ``doctor`` names."""
    await site.application.stop()
    for machine in site.machines:
        await machine.stop()
        machine.corrupt_log()
    first, *others = site.chance.sample(site.machines, len(site.machines))
    verify = Section("repair.md", "Verifying a data directory").command("server verify")
    report = await site.sh(f"{verify.partition('DIRECTORY')[0]} {first.data}", codes=[1])

    for machine in site.machines:
        machine.start()
    remedy = await site.remedy_for("log quarantined")
    section = Section("repair.md", re.search("see '(.*)' in docs/operate/repair.md", remedy)[1])
    for machine in site.machines:
        await machine.stop()
    examples = {"n1": first.data, "quarantine-N": "quarantine-1"}
    await site.sh(section.command("^mv n1 n1.old", examples))
    command = section.command("server recover", {"n1": first.data})
    await site.sh(f"{command} {_also(others)} --yes {_cluster_id(report)} --accept-loss")
    shutil.rmtree(first.data.with_name("data.old"))
    await _rebuild_around(site, first)
    await site.resume()


async def return_to_snapshots(site: Site) -> None:
    """Return all machines to snapshots of their disks, which were taken at different times."""
    section = Section("repair.md", "Returning to disk snapshots")
    before = site.application.progress
    for machine in site.chance.sample(site.machines, len(site.machines)):
        await site.application.advance()
        await _take_snapshot(machine)
        await site.healthy()
    after = site.application.progress
    await site.application.advance()
    await site.application.stop()
    for machine in site.machines:
        machine.lose_disk()
        _snapshot_of(machine).rename(machine.data)

    first, *others = site.chance.sample(site.machines, len(site.machines))
    verify = Section("repair.md", "Recovering from quorum loss").command(
        "server verify", {"DIRECTORY": first.data}
    )
    cluster_id = _cluster_id(await site.sh(verify))
    examples = {"n1": first.data, "--also n2 --also n3": _also(others)}
    await site.sh(f"{section.command('server recover', examples)} --yes {cluster_id}")
    await _rebuild_around(site, first)
    await site.resume((before, after))


async def _rebuild_around(site: Site, recovered: Machine) -> None:
    """Start `recovered`, and add the other machines again with empty data directories."""
    others = [machine for machine in site.machines if machine is not recovered]
    site.machines = [recovered]
    recovered.start()
    await site.healthy()
    for machine in others:
        if machine.data.exists():
            shutil.rmtree(machine.data)
        await join(site, machine)


async def _wait_for_replicas(site: Site) -> None:
    """Wait until every replica has applied the entries that are committed now."""

    async def replicas():
        return [group for node in (await kv.cluster_status()).nodes for group in node.groups]

    async def have_applied() -> bool:
        now = await replicas()
        return all(a.applied >= b.commit for a in now for b in earlier if a.group == b.group)

    async with site.client() as kv:
        earlier = await replicas()
        await eventually(have_applied, "all replicas have caught up")


async def _take_snapshot(machine: Machine) -> None:
    """Copy the data directory at one instant, as a hypervisor does."""

    async def is_paused() -> bool:
        threads = Path(f"/proc/{machine.pid}/task").glob("*/stat")
        return all(stat.read_text().rpartition(")")[2].split()[0] == "T" for stat in threads)

    machine.signal(signal.SIGSTOP)
    try:
        await eventually(is_paused, f"{machine.name} is paused")
        await asyncio.to_thread(shutil.copytree, machine.data, _snapshot_of(machine))
    finally:
        machine.signal(signal.SIGCONT)


def _snapshot_of(machine: Machine) -> Path:
    return machine.root / "snapshot"


def _also(machines: Sequence[Machine]) -> str:
    return " ".join(f"--also {machine.data}" for machine in machines)


def _cluster_id(report: str) -> str:
    return re.search(r"of cluster ([0-9a-f]{32})", report)[1]
