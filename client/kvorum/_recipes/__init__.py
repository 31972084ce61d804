"""Locks, elections, queues and other recipes, built on ordinary keys by the client alone."""
