"""Tests for a client with DNS endpoints, using real sockets and a fake resolver."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import pytest

from kvorum import AsyncClient, Client, Unavailable
from kvorum._io.channel import LookUp
from kvorum._io.environment import Environment
from kvorum._io.lookups import Lookups
from kvorum_proto.net.endpoints import Answer, DnsName, Record
from tests.kit.cluster import UNREACHABLE
from tests.unit.client.scripted_node import Node, serving


class Dns:
    """A fake resolver that returns `addresses` for any name."""

    def __init__(self, *addresses: str) -> None:
        self.addresses = addresses
        self.queried: list[DnsName] = []
        self.is_slow = False

    async def look_up(self, name: DnsName) -> Answer:
        """Return the addresses, or hang if `is_slow` is set."""
        self.queried.append(name)
        if self.is_slow:
            await asyncio.get_running_loop().create_future()
        if not self.addresses:
            return Answer(error_text="does not exist")
        return Answer(tuple(map(Record, self.addresses)), 30.0)


def client_with(look_up: LookUp) -> type[AsyncClient]:
    """Return a client class that resolves names with `look_up`."""

    class NamingClient(AsyncClient):
        _environment = Environment(look_up=look_up)

    return NamingClient


@contextlib.asynccontextmanager
async def node_and_address() -> AsyncIterator[tuple[Node, str]]:
    """Run a node and yield it with its address."""
    node = Node()
    async with serving(node) as address:
        yield node, address


async def test_name_is_resolved_once_on_first_call() -> None:
    async with node_and_address() as (_, address):
        dns = Dns(address)
        async with client_with(dns.look_up)("srv:///_kvorum._tcp.kvorum.test", timeout=10) as kv:
            assert not dns.queried, "no lookup before the first call"
            await asyncio.gather(*(kv.put(f"k{number}", "v") for number in range(10)))
            assert await kv.endpoints() == (address,)
        assert dns.queried == [DnsName("srv", "_kvorum._tcp.kvorum.test")]


async def test_node_failure_triggers_new_lookup() -> None:
    async with node_and_address() as (_, address):
        dns = Dns(UNREACHABLE)
        async with client_with(dns.look_up)("dns:///kvorum.test:1", timeout=10) as kv:
            pending = asyncio.ensure_future(kv.get("k"))
            while len(dns.queried) < 2:
                await asyncio.sleep(0)
            dns.addresses = (address,)
            assert await pending is None


async def test_unknown_name_is_reported_in_one_line() -> None:
    async with client_with(Dns().look_up)("srv:///nowhere.test", timeout=0.2) as kv:
        with pytest.raises(Unavailable) as caught:
            await kv.get("k")
        assert str(caught.value) == (
            "no endpoint could serve get within 0.2 s: srv:///nowhere.test does not exist"
        )
        for call in (kv.endpoints(), kv.cluster_status()):
            with pytest.raises(Unavailable, match=r"srv:///nowhere\.test does not exist"):
                await call


async def test_closing_does_not_wait_for_dns() -> None:
    dns = Dns()
    dns.is_slow = True
    async with client_with(dns.look_up)("dns:///kvorum.test:1", timeout=0.1) as kv:
        with pytest.raises(Unavailable, match="was not looked up"):
            await kv.get("k")
    left = [task.get_name() for task in asyncio.all_tasks()]
    assert not [name for name in left if name.startswith("kvorum")]


async def test_stopped_client_performs_no_lookups() -> None:
    dns = Dns("n1:1")
    async with client_with(dns.look_up)("dns:///kvorum.test:1") as kv:
        directory = kv._caller.dispatcher.directory
        lookups = Lookups(directory, dns.look_up, lambda: None)
        assert lookups.stop() == []
        await lookups.finish()
        assert not dns.queried


async def test_blocking_client_resolves_names(monkeypatch: pytest.MonkeyPatch) -> None:
    async with node_and_address() as (_, address):
        monkeypatch.setattr(AsyncClient, "_environment", Environment(look_up=Dns(address).look_up))

        def use() -> None:
            with Client("dns:///kvorum.test:1", timeout=10, balancing="round_robin") as kv:
                assert kv.get("k", max_staleness=0) is None

        await asyncio.to_thread(use)
