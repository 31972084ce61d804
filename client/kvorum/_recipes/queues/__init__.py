"""FIFO job queues with at-least-once delivery, retries and delayed jobs.

Module        Subject
queue         The public class `Queue`.
keys          The changes between the states of a job. Read `kvorum_proto.wire.queue_keys` first.
adding        Adding jobs.
job           The context manager that `Queue.take` returns.
worker        The loops of `Queue.work`.
deliveries    The start and the end of a delivery.
claims        Waiting for a job, and claiming it.
failure       The stored record of a job's last error.
info          The public results of `inspection` and `listing`.
inspection    Counting and listing the jobs of a queue.
listing       Listing the queues.
repair        Retrying jobs.
removal       Removing jobs.
"""
