"""Sends the requests of etcd's API, REST, ``kvorum.v1.Store`` and the dashboard to the cluster.

The callers of these APIs do not use kvorum's client library, so the node runs it on their behalf.
"""
