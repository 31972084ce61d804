"""Tests of the rules for log entries of old feature levels."""
