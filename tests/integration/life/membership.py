"""The procedures of cluster.md."""

import asyncio
import re
import shutil
import tomllib

from tests.integration.life.machine import Machine
from tests.integration.life.manual import Section
from tests.integration.life.site import Site


async def add_node(site: Site) -> None:
    await join(site, await site.new_machine())


async def join(site: Site, machine: Machine) -> None:
    """Add `machine`, whose data directory is empty."""
    examples = {"n4": machine.name, "10.0.0.4:7400": machine.address}
    output = await site.sh(Section("cluster.md", "Add a node").command("member add", examples))
    _start_as_printed(machine, output)
    site.machines.append(machine)
    await site.healthy()


async def remove_node(site: Site) -> None:
    """Remove a node. Add one first if fewer than three would remain."""
    if len(site.machines) == 3:
        await add_node(site)
    old = site.chance.choice(site.machines)
    await site.sh(Section("cluster.md", "Remove a node").command("remove", {"n5": old.name}))
    assert await asyncio.to_thread(old.wait) == 0
    shutil.rmtree(old.data)
    site.machines.remove(old)
    await _revoke(site, old)


async def grow_to_five(site: Site) -> None:
    """Add nodes, tolerate two failures as ``doctor`` advises, and return to three replicas."""
    size = len(site.machines)
    while len(site.machines) < 5:
        await add_node(site)
    remedy = await site.remedy_for("add no fault tolerance")
    await site.sh(re.fullmatch("run '(.*)'", remedy)[1])
    await site.healthy(failures=2)
    section = Section("cluster.md", "Change the number of replicas")
    await site.sh(section.command("cluster replicas", {"5": 3}))
    while len(site.machines) > size:
        await remove_node(site)


async def replace_node(site: Site) -> None:
    """Replace a failed machine with one that has another name and address."""
    old, new = site.chance.choice(site.machines), await site.new_machine()
    old.lose_disk()
    _start_as_printed(new, await site.sh(_replace_command(old, new)))
    site.machines.remove(old)
    site.machines.append(new)
    await site.healthy()
    await _revoke(site, old)


async def replace_disk(site: Site) -> None:
    """Replace a node whose machine keeps its name, address and configuration file."""
    machine = site.chance.choice(site.machines)
    machine.lose_disk()
    section = Section("cluster.md", "Replace a failed node")
    command = section.command("kvorum member replace n2$", {"n2": machine.name})
    _start_as_printed(machine, await site.sh(command))


async def abandon_replacement(site: Site) -> None:
    """Cancel the replacement of a healthy member, and repeat the cancellation."""
    old, new = site.chance.choice(site.machines), await site.new_machine()
    await site.sh(_replace_command(old, new))
    section = Section("cluster.md", "Cancel an addition or replacement")
    cancel = section.command("member cancel", {"NAME": new.name})
    await site.sh(cancel)
    await site.sh(cancel, codes=[5])


def _replace_command(old: Machine, new: Machine) -> str:
    examples = {"n2": old.name, "n6": new.name, "10.0.0.6:7400": new.address}
    return Section("cluster.md", "Replace a failed node").command("replace n2 n6", examples)


def _start_as_printed(machine: Machine, output: str) -> None:
    settings = "\n".join(re.findall(r"^ +\w+ = .*", output, re.MULTILINE))
    assert settings, f"the output has no settings for the configuration file:\n{output}"
    machine.configure(**tomllib.loads(machine.localize(settings)))
    machine.start()


async def _revoke(site: Site, removed: Machine) -> None:
    section = Section("security.md", "Revoking a certificate")
    await site.sh(section.command("cert revoke", {"dan": removed.name}))
