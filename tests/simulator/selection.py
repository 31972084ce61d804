"""Finds the test parameters that pytest selected, so that their runs can start concurrently."""

from typing import Any

import pytest


def selected(request: pytest.FixtureRequest, parameter: str) -> list[Any]:
    """Return the values of `parameter` in this module's selected tests, in order.

    Other modules are ignored because they may have a parameter with the same name.
    """
    functions = [
        item
        for item in request.session.items
        if isinstance(item, pytest.Function) and item.path == request.path
    ]
    calls = [function.callspec for function in functions if hasattr(function, "callspec")]
    return [call.params[parameter] for call in calls if parameter in call.params]
