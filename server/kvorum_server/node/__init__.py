"""A node's process: the sans-I/O ``NodeCore``, the asyncio shell ``Node`` that drives it, and their
parts for startup, log writes, readiness, status, logging and shutdown.
"""
