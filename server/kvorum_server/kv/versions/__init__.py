"""The current and past versions of keys."""
