"""A queue worker that stores its results in SQLite, protected by fencing tokens.

A worker that pauses for longer than the queue's `ttl` loses its job to another worker. The token
keeps it from overwriting the newer result when it resumes.
"""

import logging
import sqlite3
from contextlib import closing, suppress

from kvorum import Client, LeaseLost


def open_results(path):
    database = sqlite3.connect(path)
    database.execute("CREATE TABLE IF NOT EXISTS results (job PRIMARY KEY, result, token)")
    return database


def work_once(queue, database, process):
    """Wait for a job, and store the result of `process(value)`."""
    # After LeaseLost, the job is delivered again, so this worker has nothing to repair.
    with suppress(LeaseLost), queue.take() as job:
        row = (job.id, process(job.value), job.token)
        with database:  # one statement checks the token and writes, so both are atomic
            database.execute(
                "INSERT INTO results VALUES (?, ?, ?) ON CONFLICT (job) DO UPDATE "
                "SET result = excluded.result, token = excluded.token WHERE token < excluded.token",
                row,
            )


if __name__ == "__main__":
    with Client() as kv, closing(open_results("results.db")) as results:
        jobs = kv.queue("jobs", retry_delay=1, deliveries_max=10)
        while True:
            try:
                work_once(jobs, results, lambda value: value.decode().upper())
            except UnicodeDecodeError:
                logging.exception("a job has failed, and will be retried")
