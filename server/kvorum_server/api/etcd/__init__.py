"""etcd's v3 API: an adapter that translates its calls to kvorum's commands and queries."""
