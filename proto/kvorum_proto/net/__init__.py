"""Finding and authenticating nodes: endpoints, DNS lookups, TLS and certificate names."""
