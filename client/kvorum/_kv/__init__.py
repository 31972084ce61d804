"""Keys, watches and leases, on which recipes and transactions are built."""
