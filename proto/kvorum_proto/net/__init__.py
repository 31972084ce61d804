"""Finding and authenticating nodes: endpoints, DNS lookups, timeouts, TLS and certificates."""
