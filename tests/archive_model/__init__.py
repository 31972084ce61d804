"""A seeded model test of ``backup follow``, restores and reverts, in virtual time.

Each seed archives a workload on one simulated node under faults, and restores about 40 points in
time, many of them near a change or a clock error. It checks these rules:

* A restore has every field of that time's keys and leases, the users of the previous save and the
  limits of the next.
* While the leader's clock is wrong, or after a clock error that an archive cannot detect, a restore
  may instead return the state at the moment when that clock showed the requested time.
* If a restore rejects a time, a nearby fault explains the error. ``backup inspect`` does not list
  that time as restorable, unless a clock that was set back showed it twice.

Each seed also reverts to two times, starts a cluster from a restore, and runs ``transfers.py``.
Leader changes and real S3 are covered by ``integration/recovery/test_archive_disaster.py``.
"""
