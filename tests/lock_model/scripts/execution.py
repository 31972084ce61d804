"""Generate a script from a seed, run it, and check each step against the rules."""

import random
import warnings
from contextlib import closing

from kvorum._io.environment import Environment
from kvorum.testing._clients import IsolatedAsyncClient, IsolatedClient
from kvorum_proto.runtime.clock import boot_time
from tests.lock_model.harness import PATIENCE, TTL, revoke, until
from tests.lock_model.model import PERMITS
from tests.lock_model.scripts.actors import Tasks, Threads
from tests.lock_model.scripts.generation import Chooser
from tests.lock_model.scripts.rules import Rules
from tests.lock_model.scripts.script import KINDS, OBJECTS
from tests.lock_model.violation import require
from tests.lock_model.writing import keys_by_partition

STEPS = 80
WAIT_SECONDS = 0.01
"""The timeout of the locks. Steps run one at a time, so a call that waits would wait forever."""


class Script:
    def __init__(self, site, seed):
        self.endpoints = site.cluster.endpoints
        self.operator = site.operator
        self.patience = site.patience
        self.random = random.Random(seed)
        self.rules = Rules(KINDS[seed // 2 % len(KINDS)], is_async=bool(seed % 2))
        self.name = f"script-{seed}"
        self.skipped_seconds = 0
        self.log = [f"seed {seed}: {self.rules.kind}, {'asyncio' if seed % 2 else 'blocking'}"]

    def check(self):
        """Raise `Violation` if the client breaks a rule."""
        keys = keys_by_partition(self.operator, self.name)
        try:
            with warnings.catch_warnings(record=True) as caught, closing(self.start()) as actors:
                warnings.simplefilter("always", UserWarning)
                chooser = Chooser(self.random, self.rules, actors, keys)
                for number in range(STEPS):
                    self.perform(actors, chooser.choose(number))
                    self.check_grants()
                    for warning in caught:
                        is_false = self.name in str(warning.message) and not self.rules.may_warn
                        require(not is_false, f"a warning is false: {warning.message}")
                    caught.clear()
        except Exception as error:
            error.add_note("\n".join(self.log))
            raise

    def start(self):
        class SkippingClient(IsolatedAsyncClient):
            _environment = Environment(clock=lambda: boot_time() + self.skipped_seconds)

        is_async = self.rules.is_async
        clients = [SkippingClient(self.endpoints, timeout=PATIENCE) for _ in range(2)]
        clients = [client if is_async else IsolatedClient(client) for client in clients]
        objects = {subject: self.new_lock(clients[0], subject) for subject in OBJECTS}
        return (Tasks if is_async else Threads)(clients, objects)

    def new_lock(self, kv, subject):
        options = {"ttl": TTL, "timeout": WAIT_SECONDS}
        match self.rules.kind:
            case "permit":
                return kv.semaphore(self.name, permits=PERMITS, **options).permit()
            case "read_write":
                pair = kv.read_write_lock(self.name, **options)
                return pair.read() if subject == "lock" else pair.write()
            case "leadership":  # an actor must survive the loss
                return kv.election(self.name, cancel_on_loss=False, **options).campaign()
        return kv.lock(self.name, reentrant=self.rules.kind == "reentrant", **options)

    def perform(self, actors, step):
        self.log.append(str(step))
        result = None
        before = step.action == "write" and step.argument.prepare(self.operator)
        if step.action == "break":
            self.operator.break_lock(self.name, step.argument)
        elif step.action == "expire":
            self.skipped_seconds += TTL
            self.revoke_leases()
        else:
            result = actors.perform(step)
        self.log[-1] += f" -> {result!r}"
        self.rules.check(step, result)
        if step.action == "write":
            step.argument.check_effect(self.operator, before, result)

    def check_grants(self):
        """Compare the cluster's holders with the state, and read the token of a new grant."""
        grants = self.rules.grants

        def has_no_others():
            tokens = {info.token for info in self.operator.locks(self.name)}
            known = {grant.token for grant in grants} - {None}
            require(known <= tokens and len(tokens) >= len(grants), "a held lock was freed")
            if len(tokens) == len(grants) > len(known):
                (grants[-1].token,) = tokens - known
            return len(tokens) == len(grants)

        until(has_no_others, "a lock is leaked", self.patience)

    def revoke_leases(self):
        revoke(self.operator, [lease.id for lease in self.operator.leases()])
