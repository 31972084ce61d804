"""Names of locks and their kind become keys that belong together and to nobody else."""

import pytest

from kvorum import InvalidRequest
from kvorum._recipes.recipe import NAME_BYTES_MAX, recipe_prefix
from kvorum_proto.wire.tokens import token_of


@pytest.mark.parametrize("name", ["nightly", "a{b", "a}b", "{}", "{user/7}/edit", "é", "a/b"])
def test_all_keys_of_a_name_lie_in_one_group(name: str) -> None:
    prefix = recipe_prefix("lock", name)
    assert token_of(prefix + b"0001") == token_of(prefix + b"0002")
    assert token_of(prefix) == token_of(recipe_prefix("queue", name) + b"0001")


def test_a_name_with_a_tag_lies_beside_the_keys_of_that_tag() -> None:
    assert token_of(recipe_prefix("lock", "{user/7}/edit")) == token_of(b"{user/7}/name")


def test_no_name_reaches_into_another_one() -> None:
    assert not recipe_prefix("lock", "a/b").startswith(recipe_prefix("lock", "a"))
    assert not recipe_prefix("lock", "a}x").startswith(recipe_prefix("lock", "a"))


@pytest.mark.parametrize("name", ["", "a\0b", "}a", "x" * (NAME_BYTES_MAX + 1)])
def test_impossible_names_are_refused(name: str) -> None:
    with pytest.raises(InvalidRequest):
        recipe_prefix("lock", name)
