"""Tests the periodic job against a real node."""

import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import periodic


def test_concurrent_replicas_enqueue_one_job_per_period(kvorum_client):
    reports = kvorum_client.queue("reports")
    with ThreadPoolExecutor(8) as replicas:
        periods = [1, 2] * 8
        list(replicas.map(lambda n: periodic.enqueue_once(reports, n, 60), periods))
    assert sorted(job.value for job in reports.jobs()) == [b"1", b"2"]


def test_replicas_run_each_period_once_and_finish_their_job_on_sigterm(kvorum_cluster, tmp_path):
    log = tmp_path / "log"
    environment = os.environ | {"KVORUM_ENDPOINTS": kvorum_cluster.endpoints}
    with log.open("a") as output:
        command = [sys.executable, periodic.__file__, "1"]
        replicas = [subprocess.Popen(command, stdout=output, env=environment) for _ in range(2)]
    try:
        # Both replicas have installed their signal handlers once they have a job or wait for one.
        with kvorum_cluster.client() as kv:
            while (counts := kv.queue("reports").counts()).consumers + counts.running < 2:
                time.sleep(0.05)
        while log.read_text().count("starting") < 3:
            time.sleep(0.05)
    finally:
        for replica in replicas:
            replica.terminate()
        codes = [replica.wait() for replica in replicas]
    lines = [line.split() for line in log.read_text().splitlines()]
    started = sorted(words[-1] for words in lines if words[0] == "starting")
    finished = sorted(words[-1] for words in lines if words[0] == "finished")
    assert codes == [0, 0]
    assert started == finished == sorted(set(started))
