"""The jobs of queues. ``kvorum_proto.wire.queue_keys`` describes their keys.

Module        Subject
stored        The keys of one queue, and the moves of a job between its states.
jobs          The rules of groups and job keys.
search        Finding the jobs that a claim would get.
commands      The commands of producers, consumers and operators.
release_0_9   The rules for the clients of release 0.9, and for feature level 9.
"""
