"""Log replication with Raft or Multi-Paxos. ``ConsensusCore`` holds the logic that both share.

A cluster stores the name of its protocol when it is created. ``PROTOCOLS`` is the only place that
maps such a name to an implementation.
"""

from collections.abc import Mapping

from kvorum_server.consensus.core import ConsensusCore
from kvorum_server.consensus.elections import Elections
from kvorum_server.consensus.paxos import Paxos
from kvorum_server.consensus.raft import Raft

PROTOCOLS: Mapping[str, Elections] = {"raft": Raft(), "paxos": Paxos()}

__all__ = ["PROTOCOLS", "ConsensusCore"]
