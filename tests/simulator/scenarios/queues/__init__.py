"""Tests of job queues in the simulator."""
