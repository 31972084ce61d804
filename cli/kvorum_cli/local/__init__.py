"""A local cluster of node processes: its directory, certificates and supervisor."""
