"""DNS-based discovery of nodes, by clients and by other nodes (docs/operate/discovery.md)."""
