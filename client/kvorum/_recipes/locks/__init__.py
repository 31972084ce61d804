"""Locks, and the recipes that are locks: read-write locks, semaphores and elections."""
