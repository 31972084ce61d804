"""Three nodes with TLS, auth and two partitions under a constant load and routine operations.

``load.py``, ``fleet.py`` and ``relayed.py`` are the client processes. A request may fail only
during an operation of ``run.SCHEDULE`` and the ten seconds after it. No node may log an error.

To find growth, the verdict compares an early period with a late one: minutes 10 to 20 and 50 to 60
of an hour. A restart would hide a leak, so the leader of the busiest partition keeps running after
the first rolling restart. The other nodes restart so that they have the same age in both periods.
Leaks of a few bytes per call are left to ``contract/test_native_memory.py``.
"""
