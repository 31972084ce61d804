"""Tests of TLS and auth."""
