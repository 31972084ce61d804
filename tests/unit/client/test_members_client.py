"""Tests for the client's membership methods, without a cluster."""

import pytest

from kvorum import AsyncClient, ExpectedMember, InvalidRequest, Member, Membership, Unavailable
from kvorum._cluster.members import _check_cancellable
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


def test_cancelling_a_replacement_of_the_same_name_at_level_1_is_rejected() -> None:
    expected = (ExpectedMember("n1", "a:1", replaces="n1"), ExpectedMember("n2", "a:2"))
    membership = Membership((Member(1, "n1", "a:1"),), expected, (), level=1)
    _check_cancellable(membership, "n2")
    with pytest.raises(InvalidRequest, match="requires feature level 2"):
        _check_cancellable(membership, "n1")  # the catalog would remove the member too
