"""The HTTP statuses of the dashboard's failed requests."""

import pytest
from aiohttp import web

import kvorum
from kvorum_server.api.dashboard.routes import _status_of
from kvorum_server.api.http.answers import raise_http_error

ERRORS = [
    kind
    for kind in vars(kvorum).values()
    if isinstance(kind, type) and issubclass(kind, kvorum.KvorumError)
]


@pytest.mark.parametrize("kind", ERRORS)
def test_every_sdk_error_has_a_response_and_only_an_unknown_outcome_is_504(kind) -> None:
    error = kind.__new__(kind)  # the constructors need different arguments
    with pytest.raises(web.HTTPException) as response:
        raise_http_error(_status_of(error), "failed")
    assert (response.value.status == 504) == issubclass(kind, kvorum.UnknownOutcome)
