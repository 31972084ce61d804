"""A client program that crashes in the middle of a cross-partition commit."""

CRASH_BEFORE_DECISION_SCRIPT = """
from kvorum._transactions.coordinator import Coordinator
from kvorum_proto.wire.transaction_ids import text_of
prepared = Coordinator._prepared
def stop(self, answers):
    prepared(self, answers)
    print(text_of(self._identity), flush=True)
    threading.Event().wait()
Coordinator._prepared = stop
with kv.transaction(timeout=3) as t:
    for number in range(8):
        t.put(f"account/{number}", "never")
"""
