"""The seed and duration of the short chaos campaign that the tests run."""

SEED, SECONDS = 2544, 22
"""A schedule with a fault of every family, mostly aimed at the leader."""
