"""``kvorum mirror``: copy keys between etcd or kvorum clusters, and follow their changes.

The mirror reads the *source* and writes the *destination*. A *conflict* is a change that another
client makes to a mirrored key in the destination; ``marker`` explains how it is detected. An
*attempt* compares all keys, copies the differences and then follows the changes (``session``).
After a temporary failure, ``runner`` starts a new attempt.
"""
