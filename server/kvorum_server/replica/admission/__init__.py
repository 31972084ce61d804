"""Decides whether and when a client's command enters the leader's log.

``control.py`` takes each command through these steps, in this order:

1. ``control.py`` rejects it if the node is stopping, does not lead the group, has too many pending
   commands or is transferring its leadership.
2. ``queue.py`` holds it while the unapplied work exceeds the limit of ``work_limit.py``. It is
   rejected if its client withdraws it or its deadline passes first.
3. ``parsing.py`` rejects it if it is malformed or oversized, or has unknown fields.
4. ``checks.py`` makes it yield to earlier requests for its keys, and then rejects it if

   - its user lacks a permission (``auth/authorizer.py``),
   - it is invalid, or a delete that must pause on a full disk (``StateMachine.admit``), or
   - it needs space that the disks or the quota do not allow (``space.py``).

5. ``pacing.py`` rejects it if it is wrongly marked as urgent, or adds keys with a TTL faster than
   they expire.

Lease renewals and the commands of nodes skip the limits of steps 1 and 2. A rejected command never
reaches the log, where every replica would have to handle it.
"""
