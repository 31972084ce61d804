"""Tests for how ``kvorum transactions`` describes transactions in progress."""

from dataclasses import replace

import pytest

from kvorum import TransactionInfo
from kvorum._transactions.coordinator import joined, transaction_info_of
from kvorum_cli.commands.transactions import chosen, conclusion, next_step, transaction_row
from kvorum_cli.exits import Exit, Stop
from kvorum_proto import command_pb2 as wire

IDENTITY = wire.TransactionId(number=b"\xab" * 16, primary=3, not_after=9000)
PENDING = TransactionInfo("ab" * 16 + "-3-9000", "pending", 1.4, 3, (2, 4), 5, 3.6)


def test_transaction_reports_from_groups_are_merged() -> None:
    reported = wire.TransactionInfo(transaction=IDENTITY, age_ms=1400, locks=2)
    one, other = (transaction_info_of(reported, group, 5400) for group in (2, 4))
    assert joined(one, replace(other, locks=3)) == PENDING
    here = wire.TransactionInfo(
        transaction=IDENTITY, outcome=wire.COMMITTED, age_ms=100, participants=[4]
    )
    decided = joined(one, transaction_info_of(here, 3, 5400))
    assert decided == joined(transaction_info_of(here, 3, 5400), one)
    assert (decided.outcome, decided.groups, decided.remaining) == ("committed", (2, 4), 0)


@pytest.mark.parametrize(
    ("info", "expected"),
    [
        (PENDING, "its client commits within 3.6 s, or it is aborted"),
        (
            replace(PENDING, remaining=0),
            "it has expired: groups 2 and 4 will query the outcome and unlock",
        ),
        (replace(PENDING, outcome="committed"), "groups 2 and 4 will write and unlock"),
        (replace(PENDING, outcome="aborted", groups=(2,)), "group 2 will unlock"),
    ],
)
def test_next_step_describes_transaction_state(info: TransactionInfo, expected: str) -> None:
    assert next_step(info) == expected
    assert transaction_row(info) == (
        "abababababab", info.outcome, "1.4 s", "5", " ".join(map(str, info.groups)), expected
    )  # fmt: skip


def test_every_outcome_has_distinct_message() -> None:
    texts = {
        conclusion(outcome, None) for outcome in ("committed", "aborted", "unknown", "pending")
    }
    assert len(texts) == 4
    assert conclusion("pending", PENDING).endswith("and its locks are then released")


def test_id_prefix_must_match_one_transaction() -> None:
    other = replace(PENDING, id="ac" + PENDING.id[2:])
    assert chosen([PENDING, other], "ac") == other
    assert chosen([PENDING], "ff") is None
    with pytest.raises(Stop, match="give a longer prefix") as stop:
        chosen([PENDING, other], "a")
    assert stop.value.code == Exit.USAGE
