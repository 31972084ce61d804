"""Generated programs that use locks and jobs on a real node, checked against a model.

The programs combine the idioms of ``idioms.py`` with the ``steps``, and check these rules:

* Exactly the callers at the front of the queue are in their blocks, unless they get `LockLost`.
* No acknowledged fenced update is lost, and no lost holder or late helper can write.
* A child task can use its parent's token and fence, but neither owns the lock nor re-enters it.
* A release ends only the hold that it refers to, and an ambiguous release warns.
* Callers fail together in an outage. Otherwise they get only their own exceptions and warnings.
* No lease, task, thread or descriptor remains.
"""
