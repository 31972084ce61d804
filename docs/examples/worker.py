"""A queue worker that stores its results in SQLite, protected by fencing tokens.

A worker that pauses for longer than the queue's `ttl` loses its job to another worker. The token
keeps it from overwriting the newer result when it resumes.
"""

import logging
import signal
import sqlite3
import threading
import time
from contextlib import closing, suppress

from kvorum import Client, LeaseLost, Stopped


def open_results(path):
    database = sqlite3.connect(path)
    database.execute("CREATE TABLE IF NOT EXISTS results (job PRIMARY KEY, result, token)")
    return database


def work_once(queue, database, process, stop=None):
    """Wait for a job, and store the result of `process(value)`."""
    # After LeaseLost, the job is delivered again, so this worker has nothing to repair.
    with suppress(LeaseLost), queue.take(stop=stop) as job:
        row = (job.id, process(job.value), job.token)
        with database:  # one statement checks the token and writes, so both are atomic
            database.execute(
                "INSERT INTO results VALUES (?, ?, ?) ON CONFLICT (job) DO UPDATE "
                "SET result = excluded.result, token = excluded.token WHERE token < excluded.token",
                row,
            )


def main():
    stop = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stop.set())
    with Client() as kv, closing(open_results("results.db")) as results:
        jobs = kv.queue("jobs", retry_delay=1, deliveries_max=10)
        while True:
            try:
                work_once(jobs, results, lambda value: value.decode().upper(), stop)
            except Stopped:
                return
            except Exception:
                logging.exception("a job or the cluster has failed")
                time.sleep(0.1)


if __name__ == "__main__":
    main()
