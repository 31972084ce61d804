"""Tests of backups, repairs and undo."""
