"""The state of one authorized REST request."""

from dataclasses import dataclass

from aiohttp import web

from kvorum_server.api.backend.backend import Backend
from kvorum_server.api.backend.node_client import NodeClient
from kvorum_server.api.rest.exchange import RestExchange
from kvorum_server.api.rest.urls import Parameters


@dataclass(frozen=True, slots=True)
class RestCall:
    """A request and the objects that serve it. ``client`` has the user's permissions."""

    request: web.Request
    parameters: Parameters
    exchange: RestExchange
    backend: Backend
    client: NodeClient
