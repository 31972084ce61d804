"""Keys, txns, watches, leases and fenced writes. Recipes and transactions build on them."""
