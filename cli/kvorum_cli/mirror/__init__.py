"""``kvorum mirror``: copies keys from one etcd or kvorum cluster to another, and follows them."""
