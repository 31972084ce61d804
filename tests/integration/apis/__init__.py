"""Tests of gRPC, HTTP, DNS, metrics and the dashboard."""
