"""From level 9 on, the wording of a stored error cannot change the result of a later command."""

import pytest

from kvorum_proto.command_pb2 import ErrorCode, Submission
from kvorum_server.config.options import Config
from tests.unit.server.kv.kv_harness import Harness

FAILING = {"put": {"key": b"k", "lease": 404}}


def request(name):
    return Submission(request={"id": name, "digest": b"d" * 16}, **FAILING)


@pytest.mark.parametrize(
    ("level", "code"), [(8, ErrorCode.LIMIT_EXCEEDED), (9, ErrorCode.LEASE_NOT_FOUND)]
)
def test_session_counts_the_text_of_errors_only_at_level_8(level, code):
    harness = Harness(Config(session_bytes_max=1024))
    harness.level = level
    session = harness.open_session()
    commands = [Submission(session=session, sequence=n, **FAILING) for n in range(1, 101)]
    harness.apply(*commands[:-1])
    harness.restart()
    assert harness.do(commands[-1]).error.code == code
    for below in (3, 300):
        harness.do(Submission(session=session, sequence=below, acknowledged_below=below, **FAILING))


def test_request_ids_of_both_levels_keep_their_text_and_expire_to_a_size_of_zero():
    harness = Harness()
    sizes, results = [], []
    for level in (8, 9):
        harness.level = level
        results.append(harness.do(request(b"%d" % level)))
        sizes.append(harness.machine._request_ids.size_bytes - sum(sizes))
    assert sizes[1] <= sizes[0] - len(results[0].error.message) + 1
    harness.restart()
    assert harness.apply(request(b"8"), request(b"9")) == results
    harness.do(Submission(put={"key": b"k"}), stamp=3 * harness.config.request_id_retention_ms)
    assert harness.machine._request_ids.size_bytes == 0
