"""The worker in the guide to queues runs as it is printed."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

from kvorum import QueueCounts
from tests.kit.cluster import eventually

GUIDE = Path(__file__).parents[3] / "docs/guide/queues.md"


async def test_worker_survives_a_bad_job_and_exits_cleanly_on_sigterm(cluster, kv):
    (code,) = re.findall(
        r'^```python title="mail_worker.py"\n(.*?)^```$', GUIDE.read_text(), re.M | re.S
    )
    environment = os.environ | {"KVORUM_ENDPOINTS": cluster.endpoints}
    mail = kv.queue("mail")
    await mail.clear()
    bad, good = await mail.put_many(["not JSON", '{"to": "ada"}'])

    async def is_idle():
        return (await mail.counts()).consumers == 1 and await mail.job(good) is None

    command = [sys.executable, "-c", code]
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as worker:
        try:
            await eventually(is_idle, "the worker has processed the jobs")
            assert await mail.remove(bad)
        finally:
            worker.send_signal(signal.SIGTERM)
        assert worker.communicate()[0] == "sending to ada\n"
    assert worker.returncode == 0
    assert await mail.counts() == QueueCounts(0, 0, 0, 0, 0)
