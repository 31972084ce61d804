"""Tests of limits, overload and disk space."""
