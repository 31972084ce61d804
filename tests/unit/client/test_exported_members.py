"""Tests that the public API is complete, sorted, documented, and the same in both clients."""

import inspect

import pytest

import kvorum
from kvorum import AsyncClient, Client
from kvorum._blocking_client import Client as DefinedClient
from kvorum._client import AsyncClient as DefinedAsyncClient
from kvorum._cluster.methods import ClusterMethods
from kvorum._recipes.methods import RecipeMethods


def public_names(owner: type) -> set[str]:
    """Return the public attribute names of `owner`."""
    return {name for name in dir(owner) if not name.startswith("_")}


def test_all_is_sorted_and_complete() -> None:
    assert set(kvorum.__all__) <= set(dir(kvorum))
    assert kvorum.__all__ == sorted(kvorum.__all__, key=lambda name: (not name.isupper(), name))


@pytest.mark.parametrize("name", kvorum.__all__)
def test_public_classes_have_kvorum_module_and_docstring(name: str) -> None:
    value = getattr(kvorum, name)
    if inspect.isclass(value):
        assert value.__module__ == "kvorum"
        assert value.__doc__, f"{name} has no docstring"


def test_unknown_name_raises_attribute_error() -> None:
    with pytest.raises(AttributeError, match="'kvorum' has no attribute 'Clinet'"):
        getattr(kvorum, "Clinet")  # noqa: B009 - type checkers would reject a direct access


def test_both_clients_have_same_methods() -> None:
    assert AsyncClient is DefinedAsyncClient
    assert Client is DefinedClient
    assert public_names(Client) == public_names(AsyncClient)


@pytest.mark.parametrize("name", sorted(public_names(AsyncClient)))
def test_both_clients_have_same_signatures(name: str) -> None:
    theirs, ours = getattr(AsyncClient, name), getattr(Client, name)
    if name != "close":
        assert inspect.signature(ours).parameters == inspect.signature(theirs).parameters
    assert not inspect.iscoroutinefunction(ours)
    assert ours.__doc__


@pytest.mark.parametrize("name", sorted(public_names(AsyncClient)))
def test_options_are_keyword_only(name: str) -> None:
    for parameter in inspect.signature(getattr(AsyncClient, name)).parameters.values():
        if parameter.name in {"timeout", "previous", "revision", "limit", "prefix", "atomic"}:
            is_subject = (name, parameter.name) in {
                ("compact", "revision"),
                ("list_level", "prefix"),
            }
            assert parameter.kind is parameter.KEYWORD_ONLY or is_subject


def test_client_methods_are_plain_functions_for_static_tools() -> None:
    assert inspect.getattr_static(AsyncClient, "lock") is RecipeMethods.lock
    status = inspect.getattr_static(AsyncClient, "status")  # wrapped for OpenTelemetry
    assert inspect.iscoroutinefunction(status)
    assert inspect.unwrap(status) is ClusterMethods.status
