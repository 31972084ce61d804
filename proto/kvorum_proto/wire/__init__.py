"""Formats that clients and nodes share: message framing, backup files, the hashes that assign keys
to partitions, and transaction ids.
"""
