"""Runs all replicas of one node (``replica_manager.py``), and the work that spans their groups.

That work includes membership, leadership, access checks, watches, checkpoints and disk space.
"""
