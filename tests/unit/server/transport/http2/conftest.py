"""Fixtures that check after each test that no memory stays accounted for."""

from collections.abc import Iterator

import pytest

from tests.unit.server.transport.http2.link import MIB, Link, Node


@pytest.fixture
def node(request: pytest.FixtureRequest) -> Iterator[Node]:
    """Yield a `Node`. A test module can set BUDGET_BYTES to limit its request and reply memory."""
    size = getattr(request.module, "BUDGET_BYTES", 64 * MIB)
    node = Node(request_bytes=size, reply_bytes=size)
    yield node
    for link in node.links:
        link.server.lost()
    node.assert_idle()


@pytest.fixture
def link(node: Node) -> Link:
    return node.connect()
