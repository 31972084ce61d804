"""The output of a turn is grouped by destination."""

from kvorum_server.events import Effects
from kvorum_server.replica.outbox import Outbox
from kvorum_server.types import Envelope, HeartbeatRequest, TimeoutNow, VoteRequest


def test_answers_for_one_client_and_group_become_one_reply() -> None:
    outbox = Outbox()
    outbox.reply(7, 1, [1], [b"a"], 2, 100, 9)
    outbox.reply(7, 1, [2, 3], [b"b", b"c"], 2, 100, 9)
    outbox.reply(7, 2, [4], [b"d"], 2, 100, 9)
    outbox.reply(8, 1, [1], [b"e"], 2, 100, 9)
    effects = Effects()
    outbox.into(effects)
    gathered = [(r.connection, r.group, r.ids, r.results) for r in effects.replies]
    assert gathered == [
        (7, 1, [1, 2, 3], [b"a", b"b", b"c"]),
        (7, 2, [4], [b"d"]),
        (8, 1, [1], [b"e"]),
    ]
    assert {(r.term, r.log_time, r.revision) for r in effects.replies} == {(2, 100, 9)}


def test_votes_and_heartbeats_come_first() -> None:
    outbox = Outbox()
    late, vote, heartbeat = TimeoutNow(1), VoteRequest(1, 0, 0), HeartbeatRequest(1, 0)
    for message in (late, vote, heartbeat):
        outbox.send_message(22, 1, 1, 2, message)
    outbox.send_message(33, 1, 1, 3, late)
    effects = Effects()
    outbox.into(effects)
    assert effects.messages == {
        22: [Envelope(1, 1, 2, message) for message in (vote, heartbeat, late)],
        33: [Envelope(1, 1, 3, late)],
    }


def test_merged_reply_has_the_position_of_its_latest_result() -> None:
    outbox = Outbox()
    outbox.reply(1, 1, [7], [b""], term=2, log_time=100, revision=5, commit=10)
    outbox.reply(1, 1, [8], [b""], term=3, log_time=101, revision=6, commit=11)
    (reply,) = outbox.replies.values()
    assert reply.ids == [7, 8]
    assert (reply.term, reply.log_time, reply.revision, reply.commit) == (3, 101, 6, 11)
