"""``kvorum.v1.Store``: the client library run inside a node, for callers without one."""
