"""Tests that run third-party clients of etcd, unmodified, on real kvorum clusters."""
