"""A seeded model test of continuous backups. See "The archive model" in docs/develop/testing.md."""
