"""The holds and contexts of a script, from which `rules` derives the allowed results."""

from dataclasses import dataclass, field

EITHER = frozenset((False, True))


@dataclass(eq=False)
class Grant:
    """One acquisition in the cluster, which re-entries share."""

    is_exclusive: bool
    token: int | None = None
    is_lost: bool = False
    is_noticed: bool = False
    """Whether the client must know of the loss. It may know of it earlier."""

    @property
    def seems_held(self):
        """The values that `held` may have."""
        if not self.is_lost:
            return {True}
        return {False} if self.is_noticed else EITHER


@dataclass(eq=False)
class Context:
    scopes: list = field(default_factory=list)
    """The holds and `UNFENCED` blocks that this context has started or copied, oldest first."""
    exemptions: int = 0
    """The running `UNFENCED` blocks that this context has started itself."""

    def copy(self):
        return Context(list(self.scopes))


UNFENCED = "unfenced"


@dataclass(frozen=True)
class Caller:
    runner: object
    """Identifies the thread or task."""
    context: Context

    @classmethod
    def new(cls, context=None):
        return cls(object(), context or Context())

    def via(self, way, executor):
        """Return the caller of a step that this actor makes in that `way` (see `actors`)."""
        if way in ("direct", "wait_for"):
            return self
        if way == "executor":
            return executor
        if way == "to_thread":
            return Caller(executor.runner, self.context.copy())
        return Caller.new(None if way in ("thread", "task") else self.context.copy())


@dataclass(eq=False)
class Hold:
    """One successful `acquire` or entry.

    Attributes:
        is_block: Whether a `with` statement or a decorator ends it.
        is_entered: Whether it is a block or an entry, as by `ExitStack`.
        can_move: Whether a generator runs the block, so that other code shares its context.
        fences: Whether it fences the writes of its context.
        is_disowned: Whether `owned` has reported its loss, so that it need not be released.
        rejections: After its end, whether it may reject the writes of copied contexts.
    """

    grant: Grant
    caller: Caller
    is_block: bool
    is_entered: bool
    can_move: bool
    fences: bool
    is_disowned: bool = False
    is_released: bool = False
    rejections: frozenset = frozenset()

    def is_own(self, caller):
        return self.caller.runner is caller.runner and self in caller.context.scopes


@dataclass(eq=False)
class Handle:
    """A `Lock` object, which may be the value after `as`."""

    is_exclusive: bool
    is_target: bool = False
    history: list = field(default_factory=list)

    @property
    def holds(self):
        return [hold for hold in self.history if not hold.is_released]

    @property
    def is_reused(self):
        return len({hold.grant for hold in self.history}) > 1

    @property
    def acquisition(self):
        """The hold of an `acquire()` or of an entry without a statement."""
        return next((hold for hold in claimed(self.holds) if not hold.is_block), None)

    def hold_of(self, caller):
        return next((hold for hold in reversed(self.holds) if hold in caller.context.scopes), None)


def claimed(holds):
    return [hold for hold in holds if not hold.is_disowned]


def preferred(holds, caller):
    """Return the holds in the context of `caller`, latest first, or else those of other callers."""
    own = [hold for hold in reversed(holds) if hold in caller.context.scopes]
    return own or claimed(holds) or holds
