"""Applies log entries from below ``OLDEST_LEVEL`` with the rules of the releases that wrote them.

No node proposes such entries, but the log of an old data directory contains them. Their results
were acknowledged, and other replicas may have applied them, so they must produce the same results
and rows as they did then. Only the text of errors may differ.
"""
