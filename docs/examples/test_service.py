"""Tests the FastAPI service against a real node."""

import time

from fastapi.testclient import TestClient
from service import NAME, app

from kvorum import JSON


def test_service_registers_reports_and_reloads(kvorum_client):
    values = kvorum_client.typed(JSON)
    with values.watch("report") as reports, TestClient(app) as http:
        assert http.get("/instances").json() == [NAME]
        assert reports.next(timeout=30).value == {"by": NAME, "instances": 1}
        assert http.get("/greeting").json() == "hello"

        values.put("config", {"greeting": "hej"})
        deadline = time.monotonic() + 30
        while http.get("/greeting").json() != "hej":
            assert time.monotonic() < deadline

    assert kvorum_client.party("web").members() == ()
    assert kvorum_client.election("reporter").leader() is None
