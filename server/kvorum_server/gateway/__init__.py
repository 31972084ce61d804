"""The gRPC service ``kvorum.v1.Store``, for programs that do not use kvorum's client library.

The node runs that library on their behalf.
"""
