"""Tests of startup, membership and faults."""
