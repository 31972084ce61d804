"""Run a job once per period, however many replicas of this program are running.

Every replica has a scheduler and a worker. Each scheduler adds a job whose remembered key names the
period, so only the first one has an effect. Any replica's worker then runs the job.

Usage: python periodic.py [SECONDS]
"""

import signal
import sys
import threading
import time
from datetime import UTC, datetime

from apscheduler.schedulers.background import BackgroundScheduler

from kvorum import Client

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
CLOCK_ERROR_SECONDS = 3600
"""A key is remembered for this time beyond its period, for replicas whose clocks are late."""


def enqueue_once(queue, period, period_seconds):
    """Enqueue the job of the period with the number `period`, unless a replica has done so."""
    remember = period_seconds + CLOCK_ERROR_SECONDS
    # A long timeout outlasts a failover. If this replica fails anyway, another can still succeed.
    queue.put(str(period), key=str(period), remember=remember, timeout=60)


def schedule(queue, period_seconds):
    """Start and return a scheduler that enqueues a job at the start of each period."""

    def fire():
        # Rounding gives the same period if the scheduler fires slightly early or late.
        enqueue_once(queue, round(time.time() / period_seconds), period_seconds)

    scheduler = BackgroundScheduler(timezone=UTC)
    # With a common start date, all replicas fire at the same times.
    scheduler.add_job(
        fire,
        "interval",
        seconds=period_seconds,
        start_date=EPOCH,
        misfire_grace_time=max(1, period_seconds // 3),
    )
    scheduler.start()
    return scheduler


def report(job):
    print(f"starting the report of period {job.text}", flush=True)
    time.sleep(0.5)
    print(f"finished the report of period {job.text}", flush=True)


def main(period_seconds):
    stop = threading.Event()

    def request_stop(number, frame):
        stop.set()
        signal.signal(signal.SIGINT, signal.default_int_handler)  # a second Ctrl-C ends a hung job

    signal.signal(signal.SIGTERM, request_stop)
    signal.signal(signal.SIGINT, request_stop)
    with Client() as kv:
        reports = kv.queue("reports", deliveries_max=10)
        scheduler = schedule(reports, period_seconds)
        reports.work(report, stop=stop)
        scheduler.shutdown(wait=False)  # closing the client ends a put that waits out an outage


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 60)
