"""Tests of locks, semaphores and elections against real nodes."""
