"""Stores the cluster's metadata, and decides which nodes hold the replicas of each partition.

The metadata includes the members, their addresses and the users. It is stored in Raft group 0,
called the *catalog*, which has a replica on every node.
"""
