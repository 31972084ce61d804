"""Sessions, leases and request ids: state that belongs to a client and expires."""
