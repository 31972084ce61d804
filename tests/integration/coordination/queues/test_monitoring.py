"""The metrics of queues and ``kvorum queue list``, on real nodes."""

import asyncio
import os
import re
import ssl
import tracemalloc
from base64 import b64encode
from contextlib import suppress

import aiohttp
import pytest
from prometheus_client.parser import text_string_to_metric_families

from kvorum import AsyncClient, Client, PermissionDenied
from kvorum._recipes.queues import inspection
from kvorum_cli import main
from kvorum_cli.exits import Exit
from kvorum_server.monitoring import queue_survey
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, eventually, free_ports
from tests.kit.guarded import PASSWORD, guarded_cluster
from tests.kit.local_node import local_node
from tests.simulator.scenarios.queues.steps import fail


async def scrape(url, **options):
    """Return the value of each metric of queues by its name and the values of its labels."""
    async with aiohttp.ClientSession() as http, http.get(f"{url}/metrics", **options) as response:
        assert response.status == 200
        families = text_string_to_metric_families(await response.text())
    samples = [sample for family in families for sample in family.samples]
    return {
        (sample.name.removeprefix("kvorum_"), *sample.labels.values()): sample.value
        for sample in samples
        if sample.name.startswith("kvorum_queue")
    }


def names_in(metrics):
    return {key[1] for key in metrics if key[0] == "queue_consumers"}


async def test_one_node_reports_the_counts_and_the_age_of_a_queue(cluster, kv):
    queue = kv.queue("measured", deliveries_max=1)
    await queue.put_many(["job"] * 4)
    await queue.put_many(["job"] * 3, delay=3600)
    await fail(queue)
    async with queue.take():
        pages = [await scrape(f"http://{node.address}") for node in cluster.nodes]
    await queue.clear()
    (metrics,) = [page for page in pages if "measured" in names_in(page)]
    counts = {"waiting": 2, "running": 1, "delayed": 3, "failed": 1}
    assert {state: metrics["queue_jobs", "measured", state] for state in counts} == counts
    assert metrics["queue_oldest_job_age_seconds", "measured"] > 0


async def test_metrics_distinguish_a_pause_and_a_halted_group_from_a_backlog(tmp_path):
    async with local_node(tmp_path) as node, AsyncClient(node.config.listen) as kv:
        queue = kv.queue("halted", deliveries_max=1)
        await queue.put_many(["job"] * 4, group="ada")
        await fail(queue)
        await kv.queue("paused").pause()
        metrics = await scrape(f"http://{node.config.listen}")
    assert [metrics["queue_jobs", "halted", state] for state in ("waiting", "blocked")] == [0, 3]
    assert metrics["queue_oldest_job_age_seconds", "halted"] == 0
    assert [metrics["queue_halted_groups", name] for name in ("halted", "paused")] == [1, 0]
    assert [metrics["queue_paused", name] for name in ("halted", "paused")] == [0, 1]


async def test_scrape_keeps_names_as_text_and_counts_the_queues_that_it_omits(
    tmp_path, monkeypatch
):
    hostile = 'a"} 1\nkvorum_partitions{b="Łódź'
    async with local_node(tmp_path) as node, AsyncClient(node.config.listen) as kv:
        url = f"http://{node.config.listen}"
        for name in (hostile, b"\xff", r"\xff", "{a}/b"):
            await kv.queue(name).put("job")
        await kv.queue("malformed").put("job")
        await kv._recipes.put(kv.queue("malformed")._keys.later + b"no time", "")
        metrics = await scrape(url)
        assert names_in(metrics) == {f"{{{hostile}}}", r"\xff", r"\\xff", "{a}/b"}
        assert metrics["queues_omitted", "error"] == 1

        monkeypatch.setattr(queue_survey, "QUEUES_MAX", 1)
        metrics = await scrape(url)
        assert (len(names_in(metrics)), metrics["queues_omitted", "limit"]) == (1, 4)
        monkeypatch.setattr(queue_survey, "SURVEY_SECONDS", 0)
        metrics = await scrape(url)
        assert (names_in(metrics), metrics["queues_omitted", "error"]) == (set(), 1)


async def test_count_that_outlasts_a_scrape_is_reported_by_a_later_one(tmp_path, monkeypatch):
    monkeypatch.setattr(queue_survey, "SURVEY_SECONDS", 0.1)
    async with local_node(tmp_path, scan_slice_rows=1) as node:
        async with AsyncClient(node.config.listen, timeout=WAIT_TIMEOUT_SECONDS) as kv:
            await kv.queue("long").put_many(["job"] * 10_000)

        async def is_reported():
            metrics = await scrape(f"http://{node.config.listen}")
            return metrics.get(("queue_jobs", "long", "waiting")) == 10_000

        await eventually(is_reported, "a scrape reports the queue")


async def test_limit_of_the_list_of_queues_keeps_the_first_names(tmp_path):
    async with local_node(tmp_path) as node, AsyncClient(node.config.listen) as kv:
        for name in "cab":
            await kv.queue(name).put("job")
        assert [queue.name for queue in await kv.queues(limit=2)] == [b"a", b"b"]


async def test_prefix_role_lists_its_queues_in_busy_partitions(tmp_path):
    async with (
        guarded_cluster(tmp_path, 1, options=["--partitions", "4"]) as cluster,
        cluster.client_of("team") as team,
        cluster.client() as root,
    ):

        async def write():
            while True:
                await root.put_many(dict.fromkeys("abcdefgh", ""))

        for name in ("secret", "team/mail"):
            await root.queue(name).put("job")
        writer = asyncio.create_task(write())
        try:
            for _ in range(30):
                assert [queue.name for queue in await team.queues()] == [b"team/mail"]
        finally:
            writer.cancel()
            await asyncio.wait([writer])


async def test_listings_and_metrics_have_only_the_queues_that_the_user_may_read(tmp_path):
    port = free_ports(1)[0]
    options = ("--http-listen", f"127.0.0.1:{port}", "--queue-metrics-users", "a, members")
    async with guarded_cluster(tmp_path, 1, options=options) as cluster, cluster.client() as root:

        async def scrape_as(user):
            context = ssl.create_default_context(cafile=cluster.ca)
            context.check_hostname = False
            credentials = b64encode(f"{user}:{PASSWORD}".encode()).decode()
            headers = {"Authorization": f"Basic {credentials}"}
            return await scrape(f"https://{cluster.nodes[0].address}", ssl=context, headers=headers)

        for name in ("secret", "team/mail", "unrelated"):
            await root.queue(name).put("job")
        async with cluster.client_of("team") as team, cluster.client_of("nothing") as nothing:
            assert [queue.name for queue in await team.queues()] == [b"team/mail"]
            with pytest.raises(PermissionDenied, match="none of your roles"):
                await nothing.queues()
        metrics = await scrape_as("status")
        assert (names_in(metrics), metrics["queues_omitted", "permission"]) == (set(), 3)
        metrics = await scrape_as("members")
        assert (len(names_in(metrics)), metrics["queues_omitted", "permission"]) == (3, 0)
        assert metrics["queue_jobs", "secret", "waiting"] == 1
        async with cluster.client_of("members") as monitor:
            with pytest.raises(PermissionDenied):
                await anext(monitor.queue("secret").jobs())
        await root.grant("status", prefix="team/", read=True)
        assert names_in(await scrape_as("status")) == {"team/mail"}

        await root.disable_auth()
        assert len(names_in(await scrape_as("status"))) == 3
        assert len(names_in(await scrape_as("members"))) == 3
        assert names_in(await scrape(f"http://127.0.0.1:{port}")) == set()


def test_list_shows_the_queues_and_the_workers_of_jobs(cluster, kvorum):
    with Client(cluster.endpoints) as kv:
        queue = kv.queue("[b]listed\n", deliveries_max=1)
        queue.put_many(["failed", '{"n": 1}', "waiting"])
        with suppress(OSError), queue.take():
            raise OSError("down")
        with queue.take() as job:
            assert (job.text, job.json()) == ('{"n": 1}', {"n": 1})
            queues = kvorum("queue", "list")
            listed = kvorum.json("queue", "list")["queues"]
            jobs = kvorum("queue", "list", "[b]listed\n")
            failed, running, _ = kvorum.json("queue", "list", "[b]listed\n")["jobs"]
        queue.clear()
    assert re.search(r"^\[b\]listed\\\S+ +1 +1 +0 +0 +1 +0 +\d:\d\d:\d\d", queues, re.MULTILINE)
    (info,) = [info for info in listed if info["name"] == "[b]listed\n"]
    assert (info["counts"]["failed"], info["age"] > 0) == (1, True)
    assert re.search(rf"OSError: down .*process {os.getpid()} at \d{{4}}-", jobs)
    assert re.search(rf"running .*process {os.getpid()} for \d:\d\d:\d\d", jobs)
    assert failed["worker"] == running["worker"] is not None
    assert (failed["failed_at"] > 0, running["age"] > 0) == (True, True)
    assert "give the queue's NAME" in kvorum("queue", "list", "--state", "failed", code=2)


def test_cli_shows_groups_keys_and_the_pause(kvorum):
    push = ("queue", "push", "ordered", "job", "--group", "[b]ada\x1b")
    kvorum(*push)
    assert kvorum(*push, "--key", "\udcff") == kvorum(*push, "--key", "\udcff")
    kvorum("queue", "pop", "ordered", "--deliveries-max", "1", "--", "false", code=1)
    assert kvorum("queue", "pause", "ordered") == "paused ordered\n"
    queues = kvorum("queue", "list")
    assert re.search(r"^ordered +0 +0 +0 +1 +1 +0 +- +paused, 1 halted group", queues, re.MULTILINE)
    jobs = kvorum("queue", "list", "ordered", "--state", "blocked")
    assert re.search(r"blocked +0 +\[b\]ada\\x1b +\\xff +job", jobs)
    assert jobs.endswith("1 blocked, 1 failed; paused; 1 halted group\n")
    listed = kvorum.json("queue", "list", "ordered")
    failed, blocked = listed["jobs"]
    assert (failed["group"], failed["key"]) == ("[b]ada\x1b", None)
    assert (blocked["key"], blocked["key_encoding"]) == ("/w==", "base64")
    assert (listed["counts"]["paused"], listed["counts"]["halted"]) == (True, 1)
    assert kvorum("queue", "clear", "ordered", "--state", "blocked", "--yes") == "removed 1 job\n"
    kvorum("queue", "retry", "ordered")
    assert "no job arrived" in kvorum("queue", "pop", "ordered", "--timeout", "0.5", code=1)
    assert kvorum.json("queue", "resume", "ordered") == {"paused": False}
    assert kvorum.json("queue", "pop", "ordered")["group"] == "[b]ada\x1b"
    assert "group" in kvorum(*push, "--delay", "1", code=Exit.REFUSED)
    assert "key" in kvorum(*push, "--key", "", code=Exit.REFUSED)


def test_cli_pause_and_resume_of_a_misspelled_queue_print_a_note(kvorum):
    def note(*arguments):
        assert main.run(["--endpoints", kvorum.endpoints, "queue", *arguments]) == 0
        return kvorum.capture.readouterr().err.decode()

    assert "mial has no jobs" in note("pause", "mial")
    assert note("resume", "mial") == ""
    assert "mial was not paused" in note("resume", "mial")


def test_memory_of_a_list_does_not_grow_with_the_values_that_it_truncates(
    cluster, kvorum, monkeypatch
):
    monkeypatch.setattr(inspection, "LISTED_PAGE_JOBS", 2)
    value, count = b"x" * 200_000, 30
    with Client(cluster.endpoints) as kv:
        kv.queue("large").put_many([value] * count)
        kvorum("queue", "list", "large", "--limit", "1")  # imports the command's modules
        tracemalloc.start()
        try:
            listed = kvorum("queue", "list", "large", "--limit", "0")
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        kv.queue("large").clear()
    assert listed.count("xxx...") == count
    assert peak < len(value) * count / 2
