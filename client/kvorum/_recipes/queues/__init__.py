"""FIFO job queues with at-least-once delivery, retries and delayed jobs.

Module        Subject
queue         The public class `Queue`.
keys          The keys of a job in each state. Read this module first.
job           The context manager that `Queue.take` returns.
deliveries    The start and the end of a delivery.
claims        The assignment of free jobs to consumers.
timer         The `timeout` and `stop` of `Queue.take`.
schedule      The move of delayed jobs into the line when they are due.
failure       The stored record of a job's last error.
info          The public results of `inspection` and `listing`.
inspection    Counting and listing the jobs of a queue.
listing       Listing the queues.
repair        Removing and retrying jobs.
"""
