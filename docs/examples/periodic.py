"""Run a job once per period, however many replicas of this program are running.

Every replica has a scheduler and a worker. Each scheduler tries to claim the period and enqueue its
job in one transaction, which only the first one does. Any replica's worker then runs the job.

Usage: python periodic.py [SECONDS]
"""

import logging
import signal
import sys
import threading
import time
from datetime import UTC, datetime

from apscheduler.schedulers.background import BackgroundScheduler

from kvorum import Client, Stopped

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
CLOCK_ERROR_SECONDS = 3600
"""A claim outlasts its period by this time, for replicas whose clocks are late."""


def enqueue_once(kv, queue, period, period_seconds):
    """Enqueue the job of the period with the number `period`, unless a replica has done so."""
    key = f"cron/report/{period}"

    def claim(t):
        if t.get(key) is None:
            t.put(key, "", ttl=period_seconds + CLOCK_ERROR_SECONDS)
            t.enqueue(queue, str(period))

    # A long timeout outlasts a failover. If this replica fails anyway, another can still succeed.
    kv.run_transaction(claim, timeout=60)


def schedule(kv, queue, period_seconds):
    """Start and return a scheduler that enqueues a job at the start of each period."""

    def fire():
        # Rounding gives the same period if the scheduler fires slightly early or late.
        enqueue_once(kv, queue, round(time.time() / period_seconds), period_seconds)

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


def work(queue, process, stop):
    """Call `process` for each job until `stop` is set. A running job is completed first."""
    while True:
        try:
            with queue.take(stop=stop) as job:
                process(job.value.decode())
        except Stopped:
            return
        except Exception:
            logging.exception("a job or the cluster has failed")
            time.sleep(0.1)


def report(period):
    print(f"starting the report of period {period}", flush=True)
    time.sleep(0.5)
    print(f"finished the report of period {period}", flush=True)


def main(period_seconds):
    stop = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stop.set())
    with Client() as kv:
        reports = kv.queue("reports", retry_delay=1, deliveries_max=10)
        scheduler = schedule(kv, reports, period_seconds)
        work(reports, report, stop)
        scheduler.shutdown(wait=False)  # closing the client ends a claim that waits out an outage


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 60)
