"""The gRPC service ``kvorum.v1.Store``, for languages without a client library."""
