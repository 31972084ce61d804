"""Steps in which holders and their helpers make fenced writes."""

from contextvars import Context, copy_context
from functools import partial

from kvorum import Fence, InvalidRequest, LeaseLost
from tests.lock_model.idioms import IDIOMS
from tests.lock_model.model import Helper
from tests.lock_model.runtimes import resolved
from tests.lock_model.violation import require

CROWD = 20


def choose_write(harness, balance):
    """Return a step that stores `balance`, or increments the stored value if that is None."""
    kv, key = harness.kv, harness.key
    method = harness.random.choice(("single", "single", "transaction", "run_transaction"))
    spans_partitions = harness.random.random() < 0.3
    harness.note(f"{method}, spans_partitions={spans_partitions}")

    def store(target, **options):
        if balance is None:
            return target.increment(key, **options)
        return target.put(key, str(balance), **options)

    def fill(transaction):
        store(transaction)
        if spans_partitions:
            transaction.put(harness.other_key, "")

    async def write(holding):
        if method == "single":
            await resolved(store(kv, holding=holding))
        else:
            await resolved(getattr(harness.runtime, method)(kv, fill, holding))

    return write


def deposit(harness, caller):
    """Read the balance, or write the balance that was read in an earlier step."""
    is_lost = caller in harness.model.lost
    if caller.balance is None and not is_lost:
        caller.balance = harness.balance()
        return
    is_exclusive = harness.kind != "permit" and caller.mode == "write"
    write = choose_write(harness, (caller.balance or 0) + 1 if is_exclusive else None)
    is_unmarked = harness.is_fenced(caller) and harness.random.random() < 0.5
    step = (lambda _: write(None)) if is_unmarked else write
    error = harness.finished(caller.body.run(step)).exception()
    if is_lost:
        require(isinstance(error, LeaseLost), "a lost holder can write")
    else:
        require(error is None, f"a holder's write fails with {type(error).__name__}")
        harness.model.deposits += 1
        caller.balance += 1


def start_helper(harness, caller):
    """Give a helper a fence, the body's argument or the lock object, and maybe the context."""
    passes = harness.random.choice(("fence", "argument", "object")[: 2 + harness.is_lock])
    is_child = harness.random.random() < 0.5

    async def start(holding):
        if passes == "fence":
            holding = getattr(holding, "fence", holding)
        elif passes == "object":
            holding = caller.lock
        return copy_context() if is_child else Context(), holding

    context, holding = harness.call_in(caller, start)
    is_linked = holding is not caller.lock or (is_child and caller.is_owner)
    is_entitled = isinstance(holding, Fence) or is_linked
    description = f"{'child' if is_child else 'helper'} of {caller} with its {passes}"
    harness.note(description)
    harness.model.helpers.append(Helper(description, caller.lease, context, holding, is_entitled))


def write_in_helper(harness, helper):
    model = harness.model
    write = choose_write(harness, None)
    writing = harness.runtime.spawn(helper.context, lambda: write(helper.holding))
    error = harness.finished(writing).exception()
    caller = next((caller for caller in model.holders if caller.lease == helper.lease), None)
    if caller is None:
        expected = LeaseLost if harness.is_lock else (LeaseLost, InvalidRequest)
        require(isinstance(error, expected), "a late helper can write")
    elif error is None:
        model.deposits += 1
        caller.balance = None
    else:
        is_allowed = isinstance(error, LeaseLost) and not helper.is_entitled
        require(is_allowed, f"a helper's write fails with {type(error).__name__}")


def crowd(harness):
    """Let many callers deposit without waiting for each other's steps."""
    kv, key = harness.kv, harness.key

    async def deposit(is_unmarked, holding):
        options = {} if is_unmarked else {"holding": holding}
        if harness.kind == "permit":
            await resolved(kv.increment(key, **options))
        else:
            balance = int((await resolved(kv.get(key))).value)
            await resolved(kv.put(key, str(balance + 1), **options))

    calls = []
    for idiom in harness.random.choices(IDIOMS, k=CROWD):
        lock = harness.choose_unacquired("write")
        step = partial(deposit, harness.random.random() < 0.5)
        calls.append((idiom, lock, harness.runtime.hold(idiom, lock, step)))
    for idiom, lock, call in calls:
        if not harness.is_race_of_acquires(idiom, lock, harness.finished(call).exception()):
            call.result()
            harness.model.deposits += 1
    require(harness.balance() == harness.model.deposits, "a fenced deposit was lost")
