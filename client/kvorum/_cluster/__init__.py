"""Cluster administration: members, users, partitions, status and backups."""
