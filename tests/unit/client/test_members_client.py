"""Tests for the client's membership methods, without a cluster."""

from typing import Any

import pytest

from kvorum import AsyncClient, InvalidRequest, Unavailable
from kvorum._core.call import CommandCall, Outcome, failure_at_deadline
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


async def test_deadline_error_names_member_operation(monkeypatch: pytest.MonkeyPatch) -> None:
    async with AsyncClient(UNREACHABLE) as kv:
        caller, reported = kv._caller, []

        async def table(*_: object) -> None:
            """Act as if the partition table had been received."""

        def start(route: Any, batch: Any, decoder: Any, _: object) -> Outcome:
            outcome = Outcome()
            call = CommandCall(route, batch, decoder, outcome, 5.0, 5.0)
            reported.append(str(failure_at_deadline(call, "n1:1 connected", True)))
            outcome.set_result(None)
            return outcome

        async def finish(_: object) -> None:
            """Do nothing, so that the client does not wait for a response."""

        monkeypatch.setattr(caller, "table", table)
        monkeypatch.setattr(caller, "start_idempotent", start)
        monkeypatch.setattr(caller, "finish", finish)
        await kv.remove_member("n1")
        await kv.raise_level(2)
        assert [text.split(" was ")[0] for text in reported] == ["remove_member", "raise_level"]
