"""Tests that the old import paths of moved modules still work."""

from importlib import import_module

import pytest

from kvorum_proto.moved import NEW_PATHS


@pytest.mark.parametrize(("old", "new"), NEW_PATHS.items())
def test_old_path_imports_the_same_module(old, new):
    assert import_module(old) is import_module(new)
    assert import_module(new).__spec__.name == new


def test_unknown_module_is_not_found():
    with pytest.raises(ModuleNotFoundError):
        import_module("kvorum_proto.absent")
