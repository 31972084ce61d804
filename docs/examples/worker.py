"""A queue worker that stores its results in SQLite, protected by fencing tokens.

A worker that pauses for longer than the queue's `ttl` loses its job to another worker. The token
keeps it from overwriting the newer result when it resumes.
"""

import signal
import sqlite3
import threading
from contextlib import closing

from kvorum import Client


def open_results(path):
    database = sqlite3.connect(path)
    database.execute("CREATE TABLE IF NOT EXISTS results (job PRIMARY KEY, result, token)")
    return database


def store(database, job, result):
    """Store the `result` of `job`, unless a later delivery has stored its own."""
    with database:  # one statement checks the token and writes, so both are atomic
        database.execute(
            "INSERT INTO results VALUES (?, ?, ?) ON CONFLICT (job) DO UPDATE "
            "SET result = excluded.result, token = excluded.token WHERE token < excluded.token",
            (job.id, result, job.token),
        )


def main():
    stop = threading.Event()

    def request_stop(number, frame):
        stop.set()
        signal.signal(signal.SIGINT, signal.default_int_handler)  # a second Ctrl-C ends a hung job

    signal.signal(signal.SIGTERM, request_stop)
    signal.signal(signal.SIGINT, request_stop)
    with Client() as kv, closing(open_results("results.db")) as results:
        jobs = kv.queue("jobs", deliveries_max=10)
        jobs.work(lambda job: store(results, job, job.text.upper()), stop=stop)


if __name__ == "__main__":
    main()
