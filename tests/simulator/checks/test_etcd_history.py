"""The checker of etcd's API accepts a recorded history, and rejects each corruption of it."""

import copy

import pytest

from kvorum_proto import etcd_pb2 as etcd
from tests.kit.etcd_history import ALL_WATCHES, COMPACTED, REJECTED, check_history
from tests.simulator.checks.checkers import Violation
from tests.simulator.profiles import working_cluster
from tests.simulator.scenarios.etcd_calls import EtcdCalls, options_for_etcd
from tests.simulator.scenarios.run import report_of


@pytest.fixture(scope="module")
def recorded():
    scenarios = []

    def make(run):
        scenarios.append(EtcdCalls(run))
        return scenarios[0]

    report = report_of(1, make, profile=working_cluster, adapt=options_for_etcd)
    assert not report.failure, report.details
    return scenarios[0].workload.history


def reads(history):
    calls = (call for call in history.calls if isinstance(call.request, etcd.RangeRequest))
    return [call for call in calls if call.response is not None and call.response.kvs]


def writes(history):
    calls = (call for call in history.calls if isinstance(call.request, etcd.TxnRequest))
    puts = (call for call in calls if call.request.success[0].HasField("request_put"))
    return [call for call in puts if call.response is not None and call.response.succeeded]


def delivery(history):
    """Return a stream and the index of a response with events that progress follows."""
    return next(
        (stream, index)
        for stream in history.streams
        for index, call in enumerate(stream)
        if call.response.events and stream[-1].response.watch_id == ALL_WATCHES
    )


def change_value(history):
    reads(history)[0].response.kvs[0].value = b"other"


def change_count(history):
    reads(history)[0].response.count += 1


def delay_read(history, *, serializable=False):
    call = next(call for call in reads(history) if call.process)
    call.request.serializable, call.begin = serializable, history.calls[-1].end + 1
    if serializable:
        history.calls[-1].process = call.process
    else:
        call.process = ""


def delay_serializable_read(history):
    delay_read(history, serializable=True)


def reject_applied_write(history):
    call = writes(history)[0]
    call.response, call.error = None, REJECTED


def change_compare(history):
    writes(history)[0].request.compare[0].mod_revision += 1


def report_compaction(history):
    call = reads(history)[0]
    call.response, call.error, call.request.revision = None, COMPACTED, history.complete_revision


def drop_events(history):
    stream, index = delivery(history)
    history.streams.append([*stream[:index], *stream[index + 1 :]])


def repeat_events(history):
    stream, index = delivery(history)
    stream.insert(index, stream[index])


def report_old_progress(history):
    delivery(history)[0][-1].response.header.revision = 0


CORRUPTIONS = {
    change_value: "the replay of revision",
    change_count: "the replay of revision",
    delay_read: "stale response",
    delay_serializable_read: "the node had already reported",
    reject_applied_write: "no request explains",
    change_compare: "the wrong branch ran",
    report_compaction: "the newest compaction",
    drop_events: "should receive",
    repeat_events: "should receive",
    report_old_progress: "was already at",
}


@pytest.mark.parametrize("corrupt", CORRUPTIONS)
def test_corrupt_history_is_rejected(recorded, corrupt):
    history = copy.deepcopy(recorded)
    corrupt(history)
    with pytest.raises(Violation, match=CORRUPTIONS[corrupt]):
        check_history(history)
