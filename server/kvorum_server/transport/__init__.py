"""The listener and what all connections share: TLS, protocol detection, limits and the
authorization of calls. It also has the servers of the frame protocol and of HTTP/2 with gRPC.
"""
