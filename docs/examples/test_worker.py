"""Tests the queue worker against a real node."""

from contextlib import closing

import pytest
from worker import open_results, store

from kvorum import LeaseLost


@pytest.fixture
def database():
    with closing(open_results(":memory:")) as database:
        yield database


def test_worker_stores_result_and_finishes_job(kvorum_client, database):
    jobs = kvorum_client.queue("jobs")
    job = jobs.put("hello")
    with jobs.take() as taken:
        store(database, taken, b"HELLO")
    assert database.execute("SELECT job, result FROM results").fetchall() == [(job, b"HELLO")]
    assert jobs.size() == 0


def test_worker_that_lost_its_job_cannot_overwrite_result(kvorum_client, database):
    jobs = kvorum_client.queue("jobs")
    jobs.put("hello")

    def stall(job):
        # Revoking has the same effect as a pause during which the worker's lease expires.
        for lease in kvorum_client.leases():
            info = kvorum_client.lease_info(lease.id)
            if info and info.keys:  # only leases with keys in this test's namespace
                kvorum_client.revoke_lease(lease.id)
        with jobs.take() as again:
            store(database, again, "from the second worker")
        store(database, job, "from the stalled worker")

    with pytest.raises(LeaseLost), jobs.take() as job:
        stall(job)
    assert database.execute("SELECT result FROM results").fetchall() == [
        ("from the second worker",)
    ]
    assert jobs.size() == 0
