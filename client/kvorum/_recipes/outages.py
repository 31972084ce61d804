"""The errors after which the loops of `run_as_leader` and `Queue.work` continue."""

from kvorum._errors import Conflict, KvorumError, LeaseLost, LeaseNotFound, Locked, StaleToken

LOSSES = (LeaseLost, LeaseNotFound, StaleToken)


def is_outage(error: BaseException) -> bool:
    """Return whether `error` is temporary, and is neither a loss nor ordinary contention."""
    if isinstance(error, Locked):
        # A transaction keeps its keys locked for seconds if its client or its primary fails.
        return not error._is_from_wait
    if isinstance(error, Conflict):
        # An outage that follows a conflict makes `run_transaction` time out with that `Conflict`.
        return error._is_timeout
    return isinstance(error, KvorumError) and error.is_temporary and not isinstance(error, LOSSES)


def is_outage_or_loss(error: BaseException) -> bool:
    return is_outage(error) or isinstance(error, LOSSES)


def ungrouped(error: BaseException) -> list[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        return [leaf for inner in error.exceptions for leaf in ungrouped(inner)]
    return [error]


def underlying_interrupt(error: BaseException) -> BaseException | None:
    """Return the `KeyboardInterrupt` or `SystemExit` that was being handled when `error` was
    raised. Return None if there was none, or if `error` is neither an outage nor a lost lease.
    """
    # The loops continue after an outage or a lost lease. If such an error hid an interrupt, the
    # function would run again although the user has tried to stop it.
    context = error.__context__ if is_outage_or_loss(error) else None
    while context is not None and not isinstance(context, KeyboardInterrupt | SystemExit):
        context = context.__context__
    return context
