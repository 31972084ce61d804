"""Tests for the client's membership methods, without a cluster."""

import pytest

from kvorum import AsyncClient, InvalidRequest, Unavailable
from tests.kit.cluster import UNREACHABLE


@pytest.mark.parametrize(
    ("address", "reason"),
    [
        ("nowhere", "has no port"),
        ("", "endpoints are empty"),
        ("a:1,b:2", "is not the address of a single node"),
    ],
)
async def test_invalid_member_address_is_rejected(address: str, reason: str) -> None:
    async with AsyncClient(UNREACHABLE) as kv:
        with pytest.raises(InvalidRequest, match=reason):
            await kv.add_member("n4", address)


async def test_member_change_without_cluster_raises_unavailable() -> None:
    async with AsyncClient(UNREACHABLE, timeout=0.05) as kv:
        for change in (
            kv.add_member("n4", "a:1"),
            kv.replace_member("n1"),
            kv.promote_member("n1"),
            kv.remove_member("n1"),
            kv.drain_member("n1"),
            kv.move_member("n1", "a:1"),
        ):
            with pytest.raises(Unavailable):
                await change
        with pytest.raises(Unavailable):
            await kv.membership()
