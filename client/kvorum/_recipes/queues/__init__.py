"""FIFO job queues with at-least-once delivery, retries and delayed jobs.

The node makes every change of a job's state.

Module        Subject
queue         The public class `Queue`.
adding        Adding jobs.
job           The context manager that `Queue.take` returns.
worker        The loops of `Queue.work`.
deliveries    The start and the end of a delivery.
claims        Claiming a job.
waiting       Waiting for a job, or for the end of a queue.
turns         Running a job alone.
changes       Removing and retrying jobs.
keys          The keys that `inspection` reads (see `kvorum_proto.wire.queue_keys`).
info          The public results of `inspection` and `listing`.
inspection    Counting and listing the jobs of a queue.
listing       Listing the queues.
"""
