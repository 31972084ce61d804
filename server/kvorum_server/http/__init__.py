"""The node's HTTP/1.1 endpoints: probes, metrics and the dashboard."""
