"""The catalog (group 0), which is replicated on every node, and the placement of replicas."""
