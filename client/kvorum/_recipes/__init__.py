"""Locks, elections, queues and other recipes, whose state is stored in ordinary keys."""
