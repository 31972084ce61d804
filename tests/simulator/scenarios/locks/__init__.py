"""Tests of locks in the simulator."""
