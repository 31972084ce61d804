"""Fixtures of the integration tests: the fork server and a shared three-node cluster.

``cluster`` has no keys and no leases at the start of each test. A test that kills or reconfigures
nodes starts its own cluster with ``tests.kit.cluster``.
"""

from tests.integration.conftest import cluster, fork_server, kv, kvorum, shared_cluster

__all__ = ["cluster", "fork_server", "kv", "kvorum", "shared_cluster"]
