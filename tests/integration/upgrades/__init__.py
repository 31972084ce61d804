"""Tests of compatibility with earlier releases."""
