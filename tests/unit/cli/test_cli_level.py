"""Tests for the upgrade hint of ``kvorum cluster level``."""

import pytest

from kvorum import Member, Membership
from kvorum_cli.commands.cluster import level_hint


@pytest.mark.parametrize(
    ("level", "supported", "hint"),
    [
        (1, (1, 1, 1), ""),
        (2, (2, 2, 2), ""),
        (1, (2, 2, 2), "; every member supports 2: 'kvorum cluster level 2' raises it"),
        (1, (1, 2, 1), "; 2 is possible when these are upgraded: n1, n3"),
        (1, (2, 3, 1), "; 3 is possible when these are upgraded: n1, n3"),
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
