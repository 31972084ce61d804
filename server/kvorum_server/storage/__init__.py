"""Durable storage: the write-ahead log, the engine and its rows, and the data directory."""
