"""Certificates as other tools issue them: with colons in the name, or with a byte order mark."""

import codecs
from pathlib import Path

import pytest

from kvorum import TLS, AsyncClient, InvalidRequest, Transport
from kvorum_cli.certificates import Certificate, read_certificates
from tests.kit.guarded import PASSWORD, guarded_cluster


async def test_name_with_colon_is_accepted_only_without_a_password(tmp_path: Path) -> None:
    async with guarded_cluster(tmp_path, 1) as cluster, cluster.client() as root:
        await root.add_role("system:shops")
        await root.add_user("system:shop", roles=["system:shops", "team"])
        async with cluster.certified("system:shop") as shop:
            await shop.put("team/a", "1")
            assert (await shop.whoami()).user == "system:shop"
        with pytest.raises(InvalidRequest, match="cannot have a password"):
            await root.set_password("system:shop", PASSWORD)
        with pytest.raises(InvalidRequest, match="cannot have a password"):
            await root.add_user("system:other", password=PASSWORD)


@pytest.mark.parametrize("transport", ["frames", "grpc"])
async def test_files_with_byte_order_mark_are_accepted(
    tmp_path: Path, transport: Transport
) -> None:
    async with guarded_cluster(tmp_path, 1) as cluster:
        files = cluster.authority.user("team")
        for path in map(Path, files.paths()):
            path.write_bytes(codecs.BOM_UTF8 + path.read_bytes())
        tls = TLS(files.ca, files.certificate, files.key)
        async with AsyncClient(cluster.endpoints, tls=tls, transport=transport) as kv:
            assert (await kv.whoami()).user == "team"
    assert Certificate.of(read_certificates(Path(files.certificate))[0]).name == "team"
