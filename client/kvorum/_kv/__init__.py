"""The client's support for keys, watches and leases. Locks, queues and transactions build on it."""
