"""Consensus on a log: the core of a replica (``ConsensusCore``) and the two protocols.

A protocol is chosen by its name in ``PROTOCOLS`` and nowhere else; the bootstrap record of the
cluster has that name.
"""

from collections.abc import Mapping

from kvorum_server.consensus.core import ConsensusCore
from kvorum_server.consensus.elections import Elections
from kvorum_server.consensus.paxos import Paxos
from kvorum_server.consensus.raft import Raft

PROTOCOLS: Mapping[str, Elections] = {"raft": Raft(), "paxos": Paxos()}

__all__ = ["PROTOCOLS", "ConsensusCore"]
