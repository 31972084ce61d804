"""Scripts of single calls from threads, tasks and generators, checked against the rules of locks.

No call of a script waits for another step. A script may therefore use a lock in any way, including
the ways that must raise an error.
"""
