"""Tests of job queues on real nodes."""
