"""The backend of the gRPC and HTTP APIs, the service ``kvorum.v1.Store``, and the dashboard's data.

The callers of these APIs do not use kvorum's client library, so the node runs it on their behalf.
"""
