"""Tests for the upgrade hint of ``kvorum cluster level``."""

import pytest

from kvorum import Member, Membership
from kvorum_cli.commands.cluster import level_hint


@pytest.mark.parametrize(
    ("level", "supported", "hint"),
    [
        (8, (8, 8, 8), ""),
        (9, (9, 9, 9), ""),
        (8, (9, 9, 9), "; every member supports 9: 'kvorum cluster level 9' raises it"),
        (8, (8, 9, 8), "; 9 is possible when these are upgraded: n1, n3"),
        (8, (9, 10, 8), "; 10 is possible when these are upgraded: n1, n3"),
    ],
)
def test_level_hint_shows_next_possible_level(
    level: int, supported: tuple[int, ...], hint: str
) -> None:
    members = tuple(
        Member(number, f"n{number}", f"host{number}:7400", supported_level=one)
        for number, one in enumerate(supported, 1)
    )
    assert level_hint(Membership(members, (), (), level=level)) == hint
