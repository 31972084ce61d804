"""CoreDNS with its etcd plugin."""

import json
from pathlib import Path

import dns.asyncquery
import dns.message
import dns.rcode

from kvorum import AsyncClient
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS, Cluster, free_ports
from tests.kit.programs import require
from tests.kit.server_process import ServerProcess, until_listening

COREFILE = """
kvorum.test:{port} {{
    bind 127.0.0.1
    errors
    etcd {{
        path /skydns
        endpoint {endpoints}
    }}
}}
"""


async def test_dns_records_follow_the_keys(
    cluster: Cluster, kv: AsyncClient, tmp_path: Path
) -> None:
    (port,) = free_ports(1)
    endpoints = " ".join(f"http://{node.address}" for node in cluster.nodes)
    corefile = tmp_path / "Corefile"
    corefile.write_text(COREFILE.format(port=port, endpoints=endpoints))

    async def resolve(name: str) -> tuple[str, list[str]]:
        query = dns.message.make_query(name, "A")
        response = await dns.asyncquery.tcp(query, "127.0.0.1", WAIT_TIMEOUT_SECONDS, port)
        addresses = sorted(str(record) for records in response.answer for record in records)
        return dns.rcode.to_text(response.rcode()), addresses

    command = [require("coredns"), "-conf", str(corefile)]
    with ServerProcess("coredns", command, tmp_path / "coredns.log").started():
        await kv.put("/skydns/test/kvorum/web/a", json.dumps({"host": "192.0.2.1"}))
        await kv.put("/skydns/test/kvorum/web/b", json.dumps({"host": "192.0.2.2"}))
        await until_listening(f"127.0.0.1:{port}")
        assert await resolve("web.kvorum.test") == ("NOERROR", ["192.0.2.1", "192.0.2.2"])
        assert await resolve("a.web.kvorum.test") == ("NOERROR", ["192.0.2.1"])
        await kv.delete("/skydns/test/kvorum/web/a")
        assert await resolve("web.kvorum.test") == ("NOERROR", ["192.0.2.2"])
        assert await resolve("a.web.kvorum.test") == ("NXDOMAIN", [])
