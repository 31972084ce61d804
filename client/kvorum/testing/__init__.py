"""Run real kvorum nodes in the tests of an application.

The nodes need the extra `server`, or a `kvorum-server` on `PATH`.

These names work with any test runner. For pytest, the bundled plugin provides the same features as
a setting and fixtures.
"""

from kvorum.testing._cluster import Cluster
from kvorum.testing._node import ClusterError, Node
from kvorum.testing._shared_node import redirect_clients, rolled_back

__all__ = ["Cluster", "ClusterError", "Node", "redirect_clients", "rolled_back"]
