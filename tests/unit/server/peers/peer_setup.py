"""A node's peer streams on real sockets, with a list of events as their receiver."""

import asyncio
from collections.abc import Callable, Mapping, Sequence

from aiohttp import web

from kvorum_proto.cluster_pb2 import StatusResponse
from kvorum_proto.kv_pb2 import ServerHello
from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_proto.net.tls import Tls
from kvorum_proto.peer_pb2 import Bootstrap, PeerHello
from kvorum_server.api.native.backup_service import BackupService
from kvorum_server.api.native.client_calls import ClientCalls
from kvorum_server.api.native.client_streams import ClientStreams
from kvorum_server.api.native.cluster_calls import ClusterCalls
from kvorum_server.api.native.request_streams import RequestStreams
from kvorum_server.api.native.watch_streams import WatchStreams
from kvorum_server.config.options import Config
from kvorum_server.events import (
    Bootstrapped,
    Event,
)
from kvorum_server.multigroup.cluster_view import ClusterView
from kvorum_server.multigroup.fitness import Fitness
from kvorum_server.node.http_server import HttpServer
from kvorum_server.node.routes import Server, shared_handlers, tls_policy_of
from kvorum_server.peers.handshake import LocalNode
from kvorum_server.peers.peer_connections import PeerConnections
from kvorum_server.peers.peer_streams import PeerStreams
from kvorum_server.transport.http2.task_call import Tasks
from kvorum_server.transport.node_tls import NodeDialler, open_tls
from kvorum_server.transport.pacing import Pacer
from kvorum_server.types import (
    Contact,
)
from tests.kit.access import no_logins, open_access, open_guard

HASH = b"h" * 16


class Log:
    """A logger that records its lines."""

    def __init__(self) -> None:
        self.lines: list[str] = []

    def info(self, event: str, /, **details: str | float) -> None:
        reason = details.get("reason")
        self.lines.append(f"{event} {details['peer']}" + (f": {reason}" if reason else ""))

    def warning(self, event: str, /, **details: str | float) -> None:
        self.lines.append(f"{event} {details['peer']}: {details['reason']}")

    error = warning


class Node:
    """The peer streams of a node and the server that accepts them."""

    pages: Sequence[web.RouteDef] = ()

    def __init__(self, name: str, identity: int, addresses: Mapping[str, str]) -> None:
        self.name = name
        self.log = Log()
        self.events: list[Event] = []
        self.expelled: list[str] = []
        self.is_durable = True
        self.failures: list[BaseException] = []
        self.myself = LocalNode(name, identity, 1, FEATURE_LEVEL, HASH, None)
        self.bootstrap_factory: Callable[[Mapping[str, PeerHello]], Bootstrap | None] = (
            lambda fresh: None
        )
        self._addresses = addresses
        self.config = Config(name=name, listen=addresses[name])
        self.open_tls: Callable[[], Tls | None] = lambda: open_tls(self.config, print)

    async def start(self) -> None:
        config = self.config
        tls = self.open_tls()
        dialler = NodeDialler(tls, may_be_plain=config.tls_plain == "accepted")
        self.driver = PeerConnections(self.failures.append, config.peer_transport, dialler)
        self.peers = self.driver.streams = PeerStreams(
            config=config,
            member=self,
            post=self._post,
            dial=self.driver.dial,
            expelled=self.expelled.append,
            log=self.log,
        )
        self.http = HttpServer(
            checks=lambda: (),
            metrics=lambda *_: asyncio.sleep(0, (b"", "")),
            pages=self.pages,
            log=self.log,
            authorize=open_guard().authorize,
            logins=no_logins(),
        )
        clients = ClientStreams(
            config=config, post=self._post, hello=ServerHello, access=open_access()
        )
        self.handlers = shared_handlers(
            ClientCalls(
                RequestStreams(clients, lambda: False, lambda: 0.0),
                WatchStreams(clients),
                self.failures.append,
            ),
            ClusterCalls(
                directory=ClusterView({}),
                fitness=Fitness(config, ()),
                status=lambda _: StatusResponse(),
                post=self._post,
            ),
            self.driver,
            BackupService(
                config=config,
                header=lambda: None,
                view=lambda group: None,
                complete=lambda group: None,
                fail=self.failures.append,
            ),
            no_logins(),
        )
        self.replies = clients.replies
        self.server = self.new_server(config, tls)
        await self.server.start()
        self.peers.refresh()

    def new_server(self, config: Config, tls: Tls | None = None) -> Server:
        return Server(
            config,
            self.handlers,
            {},
            http=self.http,
            guard=open_guard(),
            tls=tls,
            tls_policy=tls_policy_of(config),
            replies=self.replies,
            pacer=Pacer(),
            tasks=Tasks(self.failures.append),
            fail=self.failures.append,
        )

    def introduction(self) -> LocalNode:
        return self.myself

    def create_bootstrap(self, fresh: Mapping[str, PeerHello]) -> Bootstrap | None:
        return self.bootstrap_factory(fresh)

    def contacts(self, connected: int) -> list[Contact]:
        identities = {}
        if self.myself.bootstrap is not None:
            identities = {one.name: one.identity for one in self.myself.bootstrap.members}
        return [
            Contact(address, name, identities.get(name, 0))
            for name, address in self._addresses.items()
            if name != self.name
        ]

    def _post(self, event: Event) -> None:
        self.events.append(event)
        if isinstance(event, Bootstrapped) and self.is_durable:
            self.certify(event.bootstrap)

    def certify(self, bootstrap: Bootstrap) -> None:
        """Act as if this node had saved `bootstrap` to disk, and send that record to its peers."""
        self.myself = LocalNode(
            self.name, self.myself.identity, self.myself.boot, FEATURE_LEVEL, HASH, bootstrap
        )
        self.peers.announce()

    async def stop(self) -> None:
        await self.driver.close()
        await self.server.stop()

    def saw(self, event: Event) -> bool:
        return event in self.events
