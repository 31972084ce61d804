"""Durable storage: the write-ahead log, the engine, and the disk interface beneath them."""
