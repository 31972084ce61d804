"""Tests of recipes, leases and transactions."""
