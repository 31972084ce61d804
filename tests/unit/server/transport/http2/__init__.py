"""Tests of the HTTP/2 and gRPC layer."""
