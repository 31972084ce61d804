"""The dashboard and the REST API behind nginx, with the manual's block and with the defaults."""

import io
import re
import socket
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
import pytest
from playwright.async_api import expect

from kvorum import AsyncClient
from tests.integration.support.browser import chromium
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, Cluster, eventually, free_ports
from tests.kit.guarded import PASSWORD, guarded_cluster
from tests.kit.programs import require

pytestmark = pytest.mark.slow

PAGE = Path(__file__).resolve().parents[3] / "docs/guide/http.md"


@asynccontextmanager
async def nginx(directory: Path, node: str) -> AsyncIterator[str]:
    """Proxy the URL `node` under /kvorum/ and /default/, and yield the URL of nginx."""
    (block,) = re.findall(r"```nginx\n(.*?)```", PAGE.read_text(encoding="utf-8"), re.DOTALL)
    (port,) = free_ports(1)
    modules = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    (directory / "nginx.conf").write_text(f"""
        daemon off; master_process off; pid nginx.pid; events {{}}
        http {{
            access_log off;
            {" ".join(f"{module}_temp_path {module};" for module in modules)}
            server {{
                listen 127.0.0.1:{port};
                {block.replace("http://127.0.0.1:7400", node)}
                location /default/ {{ proxy_pass {node}/; }}
            }}
        }}
    """)

    async def is_listening() -> bool:
        assert process.poll() is None
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    command = [require("nginx"), "-p", directory, "-c", "nginx.conf", "-e", "stderr"]
    with subprocess.Popen(command) as process:
        try:
            await eventually(is_listening, "nginx listens")
            yield f"http://127.0.0.1:{port}"
        finally:
            process.kill()


async def test_rest_under_a_path_keeps_keys_links_and_streams(
    cluster: Cluster, kv: AsyncClient, tmp_path: Path
) -> None:
    async with (
        nginx(tmp_path, f"http://{cluster.nodes[0].address}") as proxy,
        aiohttp.ClientSession(proxy, headers={"Origin": proxy}, raise_for_status=True) as http,
    ):
        for path, size in (("a//b", 1536 << 10), ("b%2F..%2Fc", 1), ("c%20%3F%25+", 1)):
            await http.put(f"/kvorum/v1/kv/{path}", data=io.BytesIO(bytes(size)))
        keys, page = [], {"next": "/kvorum/v1/kv?limit=1&keys_only"}
        while "next" in page:
            page = await (await http.get(page["next"])).json()
            keys += [item["key"] for item in page["items"]]
        assert keys == ["a//b", "b/../c", "c ?%+"]
        async with http.get("/kvorum/v1/watch?key=new") as events:
            await events.content.readuntil(b"event: progress")
            await kv.put("new", "1")
            assert (await events.content.readuntil(b"event: put")).endswith(b"put")
        # Over plain HTTP, browsers send no Sec-Fetch-Site.
        await http.get("/default/dashboard.js")
        for prefix in ("/kvorum", "/default"):
            foreign = {"Origin": "http://other.example", "Sec-Fetch-Site": "same-site"}
            with pytest.raises(aiohttp.ClientResponseError, match="403"):
                await http.put(f"{prefix}/v1/kv/new", headers=foreign)


async def test_dashboard_behind_nginx_logs_in_and_out(tmp_path: Path) -> None:
    expect.set_options(timeout=1000 * WAIT_TIMEOUT_SECONDS)
    async with (
        chromium() as browser,
        guarded_cluster(tmp_path, 1) as cluster,
        nginx(tmp_path, f"https://{cluster.nodes[0].address}") as proxy,
    ):
        page = await browser.new_page()
        for path in ("/kvorum", "/default/"):
            await page.goto(proxy + path)
            await page.fill("#user", "root")
            await page.fill("#password", PASSWORD)
            await page.press("#password", "Enter")
            await expect(page.locator(".node")).to_have_count(1)
            await page.click("#logout")
            await page.reload()
            await expect(page.locator("#login")).to_be_visible()
