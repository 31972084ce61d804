"""Tests that recipe names map to key prefixes that stay in one group and never overlap."""

import pytest

from kvorum import InvalidRequest
from kvorum._recipes.recipe import NAME_BYTES_MAX, recipe_prefix
from kvorum_proto.wire.tokens import token_of


@pytest.mark.parametrize("name", ["nightly", "a{b", "a}b", "{}", "{user/7}/edit", "é", "a/b"])
def test_all_keys_of_a_name_are_in_one_group(name: str) -> None:
    prefix = recipe_prefix("lock", name)
    assert token_of(prefix + b"0001") == token_of(prefix + b"0002")
    assert token_of(prefix) == token_of(recipe_prefix("queue", name) + b"0001")


def test_tagged_name_is_colocated_with_keys_of_that_tag() -> None:
    assert token_of(recipe_prefix("lock", "{user/7}/edit")) == token_of(b"{user/7}/name")


def test_prefixes_of_different_names_do_not_overlap() -> None:
    assert not recipe_prefix("lock", "a/b").startswith(recipe_prefix("lock", "a"))
    assert not recipe_prefix("lock", "a}x").startswith(recipe_prefix("lock", "a"))


@pytest.mark.parametrize("name", ["", "a\0b", "}a", "x" * (NAME_BYTES_MAX + 1)])
def test_invalid_name_is_rejected(name: str) -> None:
    with pytest.raises(InvalidRequest):
        recipe_prefix("lock", name)
