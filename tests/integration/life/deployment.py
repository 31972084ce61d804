"""The first start of a cluster, and the procedures of upgrades.md."""

from pathlib import Path

from kvorum_proto.levels import FEATURE_LEVEL
from tests.integration.life.manual import Section
from tests.integration.life.site import ADMINISTRATOR, APPLICATION, Site
from tests.integration.support.released import RELEASES, installed


async def deploy(site: Site) -> None:
    """Set up three nodes by hand with TLS, auth and two partitions, and start the application."""
    tls = Section("security.md", "TLS")
    await site.sh(tls.command("cert ca"))
    await site.sh(tls.command("cert client", {"ann": ADMINISTRATOR}))
    _hand_out_certificate(site, ADMINISTRATOR)
    site.machines = [await site.new_machine() for _ in range(3)]
    for machine in site.machines:
        machine.configure(initial_cluster=site.initial_cluster, partitions=2)
        machine.configure(initial_level=RELEASES[-1].level)  # allows a rollback
        machine.start()
    await site.healthy()
    await site.sh(Section("security.md", "Enabling auth").command("auth enable"))
    examples = {"add billing": f"add {APPLICATION}", "--prefix billing/": "--everything"}
    await site.sh(Section("security.md", "Key permissions").command("user add", examples))
    _hand_out_certificate(site, APPLICATION)
    await site.application.start(site.endpoints)
    await site.application.advance()
    await site.save_backup()


def _hand_out_certificate(site: Site, user: str) -> None:
    site.copy(["ca.pem", f"{user}.pem", f"{user}.key"], site.home(user))


async def roll_back_and_upgrade(site: Site) -> None:
    """Roll back the nodes. Then upgrade the nodes, the feature level and the application."""
    if await site.level() > RELEASES[-1].level:
        return  # a restore or a forced recovery has raised the feature level
    upgrade = Section("upgrades.md", "Rolling upgrade")
    await _install(site, installed(RELEASES[-1]))
    async with site.client() as kv:
        status = await kv.cluster_status()
    assert {node.version for node in status.nodes} == {RELEASES[-1].version}
    await site.application.check()
    await site.sh(upgrade.command("backup save"))
    (site.directory / "before.kvb").unlink()
    await site.sh(upgrade.command("kvorum status"))
    await _install(site, None)
    await site.remedy_for("every member supports")
    await site.sh(upgrade.command(f"cluster level {FEATURE_LEVEL}"))
    await site.application.stop()
    await site.resume()


async def finish_upgrade(site: Site) -> None:
    """Raise the feature level if no procedure has, so that the application's jobs run."""
    if await site.level() < FEATURE_LEVEL:
        await site.sh(f"kvorum cluster level {FEATURE_LEVEL}")
        await site.application.check()


async def _install(site: Site, modules: Path | None) -> None:
    for machine in site.machines:
        machine.modules = modules
    await site.restart_nodes()
