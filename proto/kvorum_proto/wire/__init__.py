"""Formats that clients and nodes share: streams and relays, backup files, the hashes that assign
keys to partitions, transaction ids, and the classification of txns and errors.
"""
