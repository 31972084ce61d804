"""An in-process node with TLS and users, and clients of kvorum's and etcd's APIs."""

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc.aio

from kvorum import TLS, AsyncClient
from kvorum_proto import etcd_pb2 as etcd
from kvorum_proto import etcd_pb2 as pb
from tests.kit.certificates import Authority
from tests.kit.etcd_stub import UNLIMITED, EtcdStub
from tests.kit.guarded import PASSWORD
from tests.kit.local_node import local_node

OWN_CONNECTION = (*UNLIMITED, ("grpc.use_local_subchannel_pool", 1))


def secure_channel(address: str, ca: str) -> grpc.aio.Channel:
    credentials = grpc.ssl_channel_credentials(Path(ca).read_bytes())
    return grpc.aio.secure_channel(address, credentials, OWN_CONNECTION)


@contextlib.asynccontextmanager
async def tls_node(
    directory: Path, **options: Any
) -> AsyncIterator[tuple[Any, AsyncClient, EtcdStub]]:
    """Yield an in-process node with TLS and the user ``root``, and a client of each API."""
    authority = Authority(directory / "certificates")
    files, root = authority.node("n1"), authority.user("root")
    options |= {"tls_certificate": files.certificate, "tls_key": files.key, "tls_ca": files.ca}
    async with (
        local_node(directory / "n1", tls_client_certificates="optional", **options) as node,
        AsyncClient(node.config.listen, tls=TLS(root.ca, root.certificate, root.key)) as kv,
        secure_channel(node.config.listen, files.ca) as channel,
    ):
        stub = EtcdStub(channel)
        await kv.add_user("root", password=PASSWORD)
        await stub.UserGrantRole(pb.AuthUserGrantRoleRequest(user="root", role="root"))
        yield node, kv, stub


@contextlib.asynccontextmanager
async def logged_in(directory, **options):
    """Yield a node, its administrator's client, an etcd stub and the metadata of a user."""
    async with tls_node(directory, **options) as (node, kv, stub):
        await kv.add_role("app")
        await kv.grant("app", everything=True, read=True, write=True, capabilities=["backup"])
        await kv.add_user("app", password=PASSWORD, roles=["app"])
        await stub.AuthEnable(etcd.AuthEnableRequest())
        login = await stub.Authenticate(etcd.AuthenticateRequest(name="app", password=PASSWORD))
        yield node, kv, stub, [("token", login.token)]
