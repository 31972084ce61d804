"""Generated programs that use locks and jobs on a real node, checked against a model.

A `program` combines the `idioms` with the `steps`, and its callers wait for each other. The
`scripts` make single calls from many contexts. Together they check these rules:

* Exactly the callers at the front of the queue are in their blocks, unless they get `LockLost`.
* No acknowledged fenced update is lost, and no lost holder or late helper can write.
* A write without `holding` is rejected exactly if an exclusive block in its context is lost.
* A child task can use its parent's token and fence, but neither owns the lock nor re-enters it.
* A release ends only the hold that it refers to.
* An unsupported use immediately raises its error from `remedies`, and no other use does.
* A deposed async leader is cancelled, but the block of a lost lock is not.
* Callers fail together in an outage. Otherwise they get only their own exceptions and warnings.
* No lease, task, thread or descriptor remains.
"""
