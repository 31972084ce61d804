"""Run real kvorum nodes in the tests of an application. Requires `pip install 'kvorum[server]'`.

`Cluster` works with any test framework. For pytest, the bundled plugin provides it as fixtures.
"""

from kvorum.testing._cluster import Cluster
from kvorum.testing._node import ClusterError, Node

__all__ = ["Cluster", "ClusterError", "Node"]
