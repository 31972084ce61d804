"""A node's decisions about peer streams, without connections."""

from collections.abc import Mapping, Sequence

from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_proto.peer_pb2 import Bootstrap, InitialMember, PeerHello
from kvorum_server.config.options import Config
from kvorum_server.events import Event
from kvorum_server.peers.handshake import LocalNode
from kvorum_server.peers.peer_streams import (
    PeerStreams,
)
from kvorum_server.types import Contact
from tests.unit.server.peers.peer_setup import HASH, Log

CLUSTER = Bootstrap(
    cluster_id=b"c",
    members=[
        InitialMember(identity=5, name="n1", address="n1:7400"),
        InitialMember(identity=2, name="n2", address="n2:7400"),
    ],
    initial_cluster_hash=HASH,
    partitions=1,
    replicas=2,
    protocol="raft",
)


class Node:
    """A node, by default n1 with identity 5."""

    def __init__(
        self, bootstrap: Bootstrap | None = CLUSTER, name: str = "n1", identity: int = 5
    ) -> None:
        self.myself = LocalNode(
            name, identity, 1, FEATURE_LEVEL, HASH, bootstrap, address=f"{name}:7400"
        )
        self.events: list[Event] = []
        self.dialled: list[str] = []
        self.expelled: list[str] = []
        self.others = [Contact("n2:7400", "n2", 2)]
        self.streams = PeerStreams(
            config=Config(),
            member=self,
            post=self.events.append,
            dial=self.dialled.append,
            expelled=self.expelled.append,
            log=Log(),
        )

    def introduction(self) -> LocalNode:
        return self.myself

    def contacts(self, connected: int) -> Sequence[Contact]:
        return self.others

    def create_bootstrap(self, fresh: Mapping[str, PeerHello]) -> Bootstrap | None:
        return None
