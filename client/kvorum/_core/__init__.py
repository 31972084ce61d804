"""The sans-I/O core of the client: routing, retries, sessions and watch placement."""
