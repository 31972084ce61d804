"""Mutants that keep every result correct but starve a request or maintenance task under load."""

from kvorum._transactions import global_read_lock, retries
from kvorum_server.kv.machine import KvMachine
from kvorum_server.kv.transactions.intents import Intents
from kvorum_server.kv.transactions.lock_queue import LockQueue
from kvorum_server.multigroup import group_requests
from kvorum_server.replica.upkeep import Upkeep


def share_one_upkeep_slot(patch):
    """A leader proposes maintenance only while no other internal command is in flight."""
    original = Upkeep.submit

    def submit(self, submission):
        if not self._in_flight.total():
            original(self, submission)

    patch.setattr(Upkeep, "submit", submit)


def propose_only_the_first_upkeep(patch):
    """A leader proposes one maintenance command per tick, so lease expiry starves other cleanup."""
    original = KvMachine.maintenance
    patch.setattr(KvMachine, "maintenance", lambda self, log_time: original(self, log_time)[:1])


def discard_slow_responses(patch):
    """A node discards the response of another group if it takes longer than half a second."""
    original = group_requests.GroupRequests.__init__

    def init(self, **options):
        original(self, **options)
        self._timeout_ticks = group_requests.RETRY_TICKS_MIN

    patch.setattr(group_requests.GroupRequests, "__init__", init)


def lock_expired_keys(patch):
    """Transactions can take new shared locks on a key whose lease has expired."""
    patch.setattr(Intents, "check_leases", lambda self, part: None)


def overtake_waiting_requests(patch):
    """Transactions can take new locks on a key for which a write or a scan is waiting."""
    patch.setattr(LockQueue, "wait", lambda self, footprint, log_time, **_: None)


def retry_without_priority(patch):
    """A transaction that has failed many times competes with new ones on equal terms."""
    patch.setattr(retries, "OVERRUNS_MAX", 0)


def lock_for_a_fixed_time(patch):
    """A backup keeps the partitions locked for half a second, whatever a round trip takes."""
    patch.setattr(global_read_lock, "HOLD_ROUNDS", 0)
