"""Tests for the data that ``kvorum ring`` shows, and for its table, JSON and SVG output."""

import re
from dataclasses import replace
from xml.etree import ElementTree

import pytest

from kvorum import Partition, PeerStatus
from kvorum_cli.commands.ring import json_ring, ring_parts
from kvorum_cli.views.ring_picture import draw
from kvorum_cli.views.ring_view import NodeShare, RingView
from kvorum_cli.views.table import console, print_renderables
from kvorum_proto.wire.tokens import TokenRange
from tests.unit.cli.sample_status import CATALOG, DATA, NODE


def view_of(partitions: int, nodes: int = 3, *, zone: str = "") -> RingView:
    """Return the ``kvorum ring`` data for a fake cluster with two replicas per partition.

    Partition i is on nodes i and i + 1, modulo `nodes`. The first of the two is its leader.
    """
    members = tuple(
        PeerStatus(number, f"n{number}", f"127.0.0.1:{number}", connected=True, zone=zone)
        for number in range(nodes)
    )
    table = []
    for number in range(partitions):
        tokens = TokenRange.of_partition(number, partitions)
        replicas = tuple(members[(number + offset) % nodes].address for offset in (0, 1))
        table.append(Partition(number + 1, tokens.first, tokens.last, replicas[0], replicas))
    old = replace(NODE, members=members, groups=(CATALOG,))
    new = replace(old, groups=(replace(CATALOG, applied=5),), partitions=tuple(table))
    return RingView.of([old, new])


def test_view_computes_share_of_each_node() -> None:
    view = view_of(4)
    assert view.nodes[0] == NodeShare("n0", "", 1, replicas=3, leaders=2, keys=0.75)
    assert view.summary == (
        "4 partitions with 2 replicas each; a node holds 2 to 3 and leads 1 to 2"
    )
    assert view.partitions[3].tokens == "c000-ffff"


def test_leader_comes_from_group_status() -> None:
    status = replace(NODE, groups=(CATALOG, replace(DATA, leader="n7")))
    assert RingView.of([status]).partitions[0].leader == "n7"


def test_zones_and_weights_are_shown_only_when_set(
    capsys: pytest.CaptureFixture[str],
) -> None:
    target = console(None)
    print_renderables(target, *ring_parts(target, view_of(3)))
    plain = capsys.readouterr().out.splitlines()
    assert plain[1].split() == ["NODE", "REPLICAS", "LEADERS", "KEYS"]
    assert plain[7].split() == ["1", "0000-5555", "n0", "n0", "n1"]
    print_renderables(target, *ring_parts(target, view_of(3, zone="east")))
    assert capsys.readouterr().out.splitlines()[2].split() == ["n0", "2", "1", "67%", "east"]


def test_ring_formats_as_json() -> None:
    answer = json_ring(view_of(2))
    assert answer["partitions"] == [
        {
            "group": group,
            "token_first": first,
            "token_last": last,
            "leader": leader,
            "replicas": [leader, other],
        }
        for group, first, last, leader, other in (
            (1, "0" * 16, "7" + "f" * 15, "n0", "n1"),
            (2, "8" + "0" * 15, "f" * 16, "n1", "n2"),
        )
    ]


@pytest.mark.parametrize("partitions", [1, 16, 64, 1024])
def test_svg_has_one_arc_per_replica(partitions: int) -> None:
    svg = ElementTree.fromstring(draw(view_of(partitions)))
    paths = list(svg.iter("{http://www.w3.org/2000/svg}path"))
    assert len(paths) == 2 * partitions
    for path in paths:
        x, y = map(float, re.findall(r"[\d.]+", path.attrib["d"])[:2])
        assert 0 < x < float(svg.attrib["width"])
        assert 0 < y < float(svg.attrib["height"])
    titles = [one.text for one in svg.iter("{http://www.w3.org/2000/svg}title")]
    assert "partition 1: leader n0, replicas n0 n1" in titles
