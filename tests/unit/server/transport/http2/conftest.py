"""Fixtures that check after each test that no memory stays accounted for."""

from collections.abc import Iterator

import pytest

from tests.unit.server.transport.http2.link import MIB, Link, Node


@pytest.fixture
def node(request: pytest.FixtureRequest) -> Iterator[Node]:
    """Yield a node. If the test's module sets BUDGET_BYTES, both budgets have that size."""
    size = getattr(request.module, "BUDGET_BYTES", 64 * MIB)
    node = Node(request_bytes=size, reply_bytes=size)
    yield node
    for link in node.links:
        link.server.lost()
    node.assert_idle()


@pytest.fixture
def link(node: Node) -> Link:
    return node.connect()
