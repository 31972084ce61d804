"""Log consensus: the core of a replica (``ConsensusCore``) and the two protocols.

``PROTOCOLS`` is the only place that maps a name to a protocol. The name is stored in the cluster's
bootstrap record.
"""

from collections.abc import Mapping

from kvorum_server.consensus.core import ConsensusCore
from kvorum_server.consensus.elections import Elections
from kvorum_server.consensus.paxos import Paxos
from kvorum_server.consensus.raft import Raft

PROTOCOLS: Mapping[str, Elections] = {"raft": Raft(), "paxos": Paxos()}

__all__ = ["PROTOCOLS", "ConsensusCore"]
