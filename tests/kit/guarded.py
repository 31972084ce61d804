"""A cluster with TLS and auth enabled, and users with one permission each or none."""

import contextlib
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

from kvorum import TLS, AsyncClient
from kvorum_proto.net.tls import Tls, TlsFiles
from kvorum_server.types import CATALOG_GROUP
from tests.kit.certificates import Authority
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, Cluster, Location

PASSWORD = "correct horse"
CAPABILITIES = ("members", "backup", "users", "status")


class GuardedCluster(Cluster):
    """A cluster with auth enabled and a fixed set of users.

    ``root`` has all permissions, ``nothing`` has none, and ``team`` may read and write under
    ``team/``. Each capability has a user with the same name. All users share PASSWORD and can also
    log in with a certificate.
    """

    def __init__(
        self,
        directory: Path,
        count: int = 3,
        *,
        options: Sequence[str] = (),
        locations: Sequence[Location] = (),
    ) -> None:
        self.authority = Authority(directory / "certificates")
        super().__init__(directory, count, options=options, locations=locations)
        self.ca = self.authority.ca
        self.tls = Tls(TlsFiles(self.ca))
        self.client_tls = self._certificate("root")

    def start(self) -> None:
        """Start every node that is not running."""
        for node in self.nodes:
            if not node.running:
                node.start(*self.flags(node.name))

    def flags(self, name: str) -> list[str]:
        """Issue a certificate for the node `name` and return its TLS options."""
        files = self.authority.node(name)
        tls = ["--tls-certificate", files.certificate, "--tls-key", files.key, "--tls-ca", files.ca]
        return [*tls, "--tls-client-certificates", "optional"]

    def client(self, *, timeout: float = WAIT_TIMEOUT_SECONDS) -> AsyncClient:
        """Return a client that logs in as ``root``."""
        return self.client_of("root", timeout=timeout)

    def client_of(self, user: str, *, timeout: float = WAIT_TIMEOUT_SECONDS) -> AsyncClient:
        """Return a client that logs in as `user` with a password."""
        return self._accepting_old_nodes(
            AsyncClient(self.endpoints, timeout=timeout, tls=self.ca, user=user, password=PASSWORD)
        )

    def certified(self, user: str) -> AsyncClient:
        """Return a client that authenticates as `user` with a certificate."""
        return self._accepting_old_nodes(
            AsyncClient(self.endpoints, timeout=WAIT_TIMEOUT_SECONDS, tls=self._certificate(user))
        )

    def _certificate(self, user: str) -> TLS:
        files = self.authority.user(user)
        return TLS(files.ca, files.certificate, files.key)

    async def ready(self) -> None:
        """Create the users and roles, enable auth, and wait until every node enforces it."""
        async with self.certified("root") as kv:
            await kv.add_role("everything")
            # The leader creates the token signing key while the further passwords are hashed.
            for name in (*CAPABILITIES, "nothing", "team"):
                await kv.add_role(name)
                await kv.add_user(name, password=PASSWORD, roles=[name])
            for name in CAPABILITIES:
                await kv.grant(name, capabilities=[name])
            await kv.grant("team", prefix="team/", read=True, write=True)
            await kv.grant(
                "everything", everything=True, read=True, write=True, capabilities=CAPABILITIES
            )
            await kv.add_user("root", password=PASSWORD, roles=["everything"])
            await kv.enable_auth()
            await kv.put("ready", "yes")
        await self.caught_up(CATALOG_GROUP)


@contextlib.asynccontextmanager
async def guarded_cluster(
    directory: Path, count: int = 3, *, options: Sequence[str] = ()
) -> AsyncIterator[GuardedCluster]:
    """Run a cluster with auth enabled for the duration of the block."""
    cluster = GuardedCluster(directory, count, options=options)
    try:
        cluster.start()
        await cluster.ready()
        yield cluster
    finally:
        cluster.end()
