"""Peers that accept plaintext prevent enabling auth."""

from kvorum_server.events import PeerConnected
from kvorum_server.multigroup.plaintext_peers import PlaintextPeers
from kvorum_server.types import Contact


def test_obstacle_follows_the_latest_stream_of_current_members() -> None:
    peers, members = PlaintextPeers(), [Contact("a:1", "n1", 1), Contact("b:1", "n2", 2)]
    peers.connected(PeerConnected(2, accepts_plaintext=True))
    assert (peers.obstacle(members) or "").startswith("n2 still accepts")
    assert peers.obstacle(members[:1]) is None
    peers.connected(PeerConnected(2, accepts_plaintext=False))
    assert peers.obstacle(members) is None
