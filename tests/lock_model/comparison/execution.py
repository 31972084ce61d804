"""Run a script with the client that this process has imported, and record its results."""

import uuid
import warnings
from contextlib import closing, contextmanager, suppress

from kvorum import LeaseNotFound

# The module that defines `boot_time` differs between the compared releases.
from kvorum._io.environment import Environment, boot_time
from kvorum.testing._clients import IsolatedAsyncClient, IsolatedClient
from tests.lock_model.comparison.actors import PATIENCE, Tasks, Threads
from tests.lock_model.comparison.differences import NEW_WARNING
from tests.lock_model.comparison.script import ACQUISITIONS, OBJECTS, PERMITS, READS, Result

TTL = 3000
WAIT_SECONDS = 0.01
"""The timeout of the locks. Steps run one at a time, so a call that waits would wait forever."""


class Execution:
    """One run of a script, which first revokes all leases of the cluster."""

    def __init__(self, endpoints, operator, script, caught):
        class SkippingClient(IsolatedAsyncClient):
            _environment = Environment(clock=lambda: boot_time() + self.skipped_seconds)

        self.skipped_seconds = 0
        self.operator = operator
        self.revoke_leases()
        self.caught = caught
        self.name = uuid.uuid4().hex
        self.tokens = []
        """The tokens of all acquisitions, by their ordinals."""
        self.holders = {}
        """The ordinals of the acquisitions that the cluster lists, by their leases."""
        self.results = []
        client = SkippingClient(endpoints, timeout=PATIENCE)
        kv = client if script.is_async else IsolatedClient(client)
        objects = {subject: self.new_lock(kv, script.kind, subject) for subject in OBJECTS}
        self.actors = (Tasks if script.is_async else Threads)(kv, "compared", objects)

    def new_lock(self, kv, kind, subject):
        options = {"ttl": TTL, "timeout": WAIT_SECONDS}
        match kind:
            case "permit":
                return kv.semaphore(self.name, permits=PERMITS, **options).permit()
            case "read_write":
                pair = kv.read_write_lock(self.name, **options)
                return pair.read() if subject == "lock" else pair.write()
            case "leadership":
                return kv.election(self.name, **options).campaign()
        return kv.lock(self.name, reentrant=kind == "reentrant", **options)

    def perform(self, step):
        """Append the result of `step` to `results`, and return whether it is clean."""
        value = error = None
        try:
            if step.action == "break":
                self.operator.break_lock(self.name, self.tokens[step.subject])
            elif step.action == "expire":
                self.skipped_seconds += TTL
                self.revoke_leases()
            else:
                value = self.actors.perform(step)
        except Exception as raised:  # noqa: BLE001 - the result of the step
            error = type(raised).__name__
        if step.action not in READS:
            self.list_holders(may_be_new=step.action in ACQUISITIONS)
        if step.action == "write":
            value = None
        elif type(value) is int:
            value = f"token {self.tokens.index(value)}"
        messages = [str(each.message) for each in self.caught]
        own = (text.replace(self.name, "name") for text in messages if self.name in text)
        holders = tuple(sorted(self.holders.values()))
        self.results.append(Result(value, holders, error, next(own, None)))
        return self.results[-1].is_clean

    def list_holders(self, *, may_be_new):
        leases = {lease.id for lease in self.operator.leases()}
        if may_be_new and leases - self.holders.keys():
            for info in self.operator.locks(self.name):
                if info.lease not in self.holders:
                    self.holders[info.lease] = len(self.tokens)
                    self.tokens.append(info.token)
        self.holders = {lease: self.holders[lease] for lease in leases & self.holders.keys()}

    def revoke_leases(self):
        for lease in self.operator.leases():
            with suppress(LeaseNotFound):
                self.operator.revoke_lease(lease.id)


@contextmanager
def executed(endpoints, operator, script):
    """Run `script` up to its first warning or error, and yield the execution for further steps."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", UserWarning)
        warnings.filterwarnings("ignore", NEW_WARNING)
        execution = Execution(endpoints, operator, script, caught)
        with closing(execution.actors):
            for step in script.steps:
                if not execution.perform(step):
                    break
            yield execution


def run(endpoints, operator, script):
    with executed(endpoints, operator, script) as execution:
        return execution.results
