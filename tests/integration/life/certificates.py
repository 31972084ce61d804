"""The procedures of security.md."""

from kvorum import AsyncClient, KvorumError
from tests.integration.life.manual import Section
from tests.integration.life.site import ADMINISTRATOR, APPLICATION, Site
from tests.kit.cluster import eventually


async def renew_certificate(site: Site) -> None:
    machine = site.chance.choice(site.machines)
    renewal = Section("security.md", "Certificate renewal")
    await site.sh(renewal.command("cert node", {"n1": machine.name}))
    site.copy([f"{machine.name}.pem", f"{machine.name}.key"], machine.etc)


async def revoke_certificate(site: Site) -> None:
    """Revoke the application's certificate, and restart the application with a new one."""
    section = Section("security.md", "Revoking a certificate")
    await site.application.stop()
    await site.sh(section.command("cert revoke"))

    async def is_rejected() -> bool:
        async with AsyncClient(site.endpoints, tls=site.tls(APPLICATION), timeout=2) as kv:
            try:
                await kv.get("data/reports")
            except KvorumError as error:
                return "revoked" in str(error)
        return False

    await eventually(is_rejected, "the cluster rejects the revoked certificate")
    await site.sh(section.command("cert client"))
    site.copy([f"{APPLICATION}.pem", f"{APPLICATION}.key"], site.home(APPLICATION))
    await site.application.start(site.endpoints)


async def change_ca(site: Site) -> None:
    section = Section("security.md", "A new CA")
    users = (ADMINISTRATOR, APPLICATION)

    def install_ca() -> None:
        for target in [*(machine.etc for machine in site.machines), *map(site.home, users)]:
            site.copy(["ca.pem"], target)

    await site.sh(section.command("cert ca"))
    await site.sh(section.command("^cat "))
    install_ca()

    await site.sh(section.command("^mv .*ca.key"))
    for machine in site.machines:
        await site.sh(section.command("cert node", {"n1": machine.name}))
        site.copy([f"{machine.name}.pem", f"{machine.name}.key"], machine.etc)
    for user in users:
        await site.sh(section.command("cert client", {"ann": user}))
        site.copy([f"{user}.pem", f"{user}.key"], site.home(user))

    await site.sh(section.command("^mv .*ca.pem"))
    install_ca()
