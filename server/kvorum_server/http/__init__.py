"""The node's HTTP/1.1 endpoints: probes, metrics, the dashboard, REST and etcd's JSON gateway."""
