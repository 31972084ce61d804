"""The services for clients and operators: request and watch streams with load shedding, logins,
relays, cluster administration, backups, and gRPC health checks and reflection.
"""
