"""The I/O layer around the sans-I/O core: streams, event loops, clocks and DNS lookups."""
