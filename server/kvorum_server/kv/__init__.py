"""The state machine of a partition: a multi-version key-value map with exactly-once sessions.

The layers, from the bottom up: ``rows`` (stored format), ``sessions``, ``versions``, ``commands``,
``transactions`` and ``watches``, and ``machine`` with its ``queries``.
"""
