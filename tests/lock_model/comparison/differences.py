"""The intended differences from earlier releases. Each ends the comparison of its script.

Scripts avoid one more difference. If a program keeps the bound method `lock.__aexit__`, the next
manual entry of that lock counts as a `with` statement, which only that method can exit.
"""

from dataclasses import dataclass, replace

from tests.lock_model.comparison.script import (
    ACQUISITIONS,
    BLOCKS,
    ENTRIES,
    OBJECTS,
    SHARED_KINDS,
    Result,
    Script,
)

INHERITING = ("child", "to_thread", "wait_for", "shield")
"""The ways to make a call with a copy of the context."""
HELD_READS = ("held", "acquire_unless_held", "release_if_held")
TRIES = ("try_acquire", "acquire_unless_held")
NEW_WARNING = ".*'(owned|held)' is false"
"""The warnings about a hold whose acquirer has ended. The comparison checks only the value."""


@dataclass(frozen=True)
class Difference:
    """A script whose last step has another result now than with the release `version`.

    Attributes:
        results: The current results of all steps.
        alternative: The result with the other release, or None if that differs at an earlier step.
    """

    version: str
    script: Script
    results: list[Result]
    old: Result
    alternative: Result | None

    @property
    def step(self):
        return self.script.steps[-1]

    @property
    def new(self):
        return self.results[-1]

    @property
    def is_as_in_other_release(self):
        """Whether the other release has the new result, or cannot be compared."""
        return self.alternative in (None, self.new)

    def follows(self, *actions):
        """Return whether one of `actions` precedes the last step."""
        return any(step.action in actions for step in self.script.steps[:-1])

    def is_in_block(self):
        """Return whether a `with` statement or a decorated call runs at the last step."""
        actions = [step.action for step in self.script.steps]
        return sum(map(actions.count, BLOCKS)) > actions.count("exit")

    def was_taken(self):
        """Return whether an exclusive lock was taken before the last step."""
        is_exclusive = self.script.kind not in SHARED_KINDS
        return is_exclusive and any(result.holders for result in self.results[-2:-1])

    def __str__(self):
        pairs = zip(self.script.steps, self.results, strict=True)
        lines = [f"  {step} -> {result}" for step, result in pairs]
        other = self.alternative or "differs earlier"
        footer = f"  with {self.version}: {self.old}; with the other release: {other}"
        return "\n".join([str(self.script), *lines, footer])


def releases_disagree(difference):
    """The step is clean in both releases, with different results. The client keeps one of them."""
    return difference.new.is_clean and difference.new == difference.alternative


def warning_is_from_the_later_release(difference):
    """0.6.0 added a warning to this step, which otherwise has the result of 0.5.0."""
    new = difference.new
    is_unchanged = replace(new, warning=None) == difference.old
    return difference.version == "0.5.0" and is_unchanged and new == difference.alternative


def object_is_not_a_mutex(difference):
    """In 0.5.0, a try fails if the object has any hold, even a permit or a lost lock."""
    new = difference.new
    is_try = difference.step.action in TRIES
    is_changed = new.value is True or "lost but not released" in (new.warning or "")
    was_refused = difference.version == "0.5.0" and difference.old.value is False
    return is_try and was_refused and is_changed and not difference.was_taken()


def target_stands_for_its_hold(difference):
    """In 0.5.0, a target is the lock object itself, so it also stands for other holds."""
    step = difference.step
    if difference.version != "0.5.0" or step.action == "close" or step.subject in (None, *OBJECTS):
        return False
    numbers = [each.number for each in difference.script.steps]
    since_entry = difference.results[numbers.index(step.subject) : -1]
    return len({result.holders for result in since_entry}) > 1


def bystander_cannot_release_a_statement(difference):
    """In 0.5.0, any thread or task can release the hold of a `with` statement."""
    step, error = difference.step, difference.new.error
    is_rejected = step.action.startswith("release") and error == "InvalidRequest"
    is_changed = is_rejected and step.subject in OBJECTS
    return difference.version == "0.5.0" and is_changed and difference.is_in_block()


def exit_ends_only_its_own_hold(difference):
    """In 0.5.0, the exit of a released block ends the hold of any other thread or task."""
    is_exit = difference.version == "0.5.0" and difference.step.action in ("exit", "close")
    is_rejected = difference.new.error == "InvalidRequest" and difference.is_as_in_other_release
    return is_exit and is_rejected and difference.follows("release", "release_if_held")


def exit_keeps_the_hold_of_another_actor(difference):
    """In both releases, the exit of a released block can end the hold of another actor's child."""
    step = difference.step
    acquisitions = [each for each in difference.script.steps if each.action in ACQUISITIONS]
    is_rejected = step.action == "exit" and difference.new.error == "InvalidRequest"
    is_kept = len(difference.old.holders) < len(difference.new.holders)
    return is_rejected and is_kept and acquisitions[-1].actor != step.actor


def loss_is_reported(difference):
    """0.5.0 misses some losses, such as a break that only the release of an exit reveals."""
    was_reported = difference.alternative is None or not difference.alternative.is_clean
    is_reported = difference.new.error == "LockLost" or "lost" in (difference.new.warning or "")
    is_lost = difference.follows("break", "expire")
    return difference.version == "0.5.0" and is_lost and is_reported and was_reported


def lost_reports_a_break(difference):
    """In 0.5.0, `lost` stays clear if only a release reveals that the lock was broken."""
    is_set = difference.step.action == "lost" and difference.new.value is True
    is_changed = difference.version == "0.5.0" and difference.is_as_in_other_release
    return is_set and is_changed and difference.follows("break") and difference.follows("release")


def lost_is_cleared_by_an_acquisition(difference):
    """In 0.6.0, `lost` can report an earlier loss, although the lock has been acquired again."""
    is_clear = difference.step.action == "lost" and difference.new.value is False
    actions = [step.action for step in difference.script.steps]
    changes = [action for action in actions if action in (*ACQUISITIONS, "break", "expire")]
    is_reacquired = difference.was_taken() and changes[-1] in ACQUISITIONS
    is_lost = difference.follows("break", "expire")
    return difference.version == "0.6.0" and is_clear and is_lost and is_reacquired


def statement_is_not_exited_in_place_of_an_entry(difference):
    """In 0.6.0, the exit of a `with` statement ends a manual entry that was made inside it."""
    is_exit = difference.version == "0.6.0" and difference.step.action in ("exit", "close")
    is_mixed = difference.follows(*BLOCKS) and difference.follows(*ENTRIES)
    return is_exit and is_mixed and difference.new.is_clean


def decorator_shares_its_object(difference):
    """In 0.5.0, a decorated call holds a hidden copy of a permit or a read lock."""
    is_shared = difference.version == "0.5.0" and difference.script.kind in SHARED_KINDS
    is_decorated = difference.step.action == "decorated" or difference.follows("decorated")
    return is_shared and is_decorated and difference.is_as_in_other_release


def ambiguous_call_is_reported(difference):
    """0.5.0 silently guesses the hold of a fence or a release. Later clients warn or raise."""
    is_guess = difference.step.action in ("fence", "write", "release", "release_if_held")
    is_reported = difference.new.warning or difference.new.error == "LockLost"
    was_reported = difference.alternative is None or not difference.alternative.is_clean
    return difference.version == "0.5.0" and is_guess and is_reported and was_reported


def child_releases_block_of_parent(difference):
    """Both releases can skip the parent's block for a child's release, and end another hold."""
    step = difference.step
    is_child = step.via in INHERITING or isinstance(step.actor, int)
    is_release = step.action.startswith("release") and difference.new.is_clean
    is_in_block = difference.is_in_block() or difference.follows(*ENTRIES)
    is_skipped = difference.version == "0.6.0" or difference.old == difference.alternative
    is_hidden = difference.script.kind in SHARED_KINDS and difference.follows("decorated")
    return (is_skipped or is_hidden) and is_child and is_release and is_in_block


def child_releases_lost_hold_of_parent(difference):
    """In 0.6.0, a child's release skips its parent's disowned hold."""
    steps = difference.script.steps
    losses = [step.number for step in steps if step.action in ("break", "expire")]
    children = [step for step in steps if step.via in INHERITING or isinstance(step.actor, int)]
    releases = [step.number for step in children if step.action.startswith("release")]
    is_skipped = difference.follows("owned", "release_if_owned")
    is_lost = any(loss < release for loss in losses for release in releases)
    return difference.version == "0.6.0" and is_lost and is_skipped


def try_is_refused_after_unreleased_loss(difference):
    """In 0.6.0, this refusal and its warning end when the acquirer's thread has been collected.

    0.5.0 refuses without a warning.
    """
    is_known = difference.version == "0.6.0" or difference.old.value is False
    is_try = is_known and difference.step.action in TRIES
    new = difference.new
    is_warned = "lost but not released" in (new.warning or "")
    is_refused = new.value is False and (difference.old.value is True or is_warned)
    earlier = difference.script.steps[:-1]
    has_ended = any(step.action in ACQUISITIONS and step.via != "direct" for step in earlier)
    return is_try and is_refused and has_ended and difference.follows("break", "expire")


def held_does_not_prevent_a_try(difference):
    """In 0.6.0, a try fails if its caller has read `held` after a loss, even on a free lock."""
    is_try = difference.version == "0.6.0" and difference.step.action in TRIES
    is_granted = difference.old.value is False and difference.new.value is True
    has_read = difference.step.action == "acquire_unless_held" or difference.follows(*HELD_READS)
    is_lost = difference.follows("break", "expire")
    return is_try and is_granted and has_read and is_lost and not difference.was_taken()


def release_ends_a_manual_block(difference):
    """In 0.6.0, only the owner's `release` ends the hold of an `ExitStack` or of `__enter__`."""
    open_entries = 0
    for step in difference.script.steps:
        open_entries += (step.action in ENTRIES) - (step.action == "close")
        if open_entries and step.action.startswith("release"):
            return difference.version == "0.6.0"
    return False


def released_block_has_the_token_of_its_helper(difference):
    """In 0.6.0, a block that a helper has acquired again reads the token of the oldest holder."""
    step = difference.step
    is_shared = difference.version == "0.6.0" and difference.script.kind in SHARED_KINDS
    pairs = zip(difference.script.steps, difference.results, strict=True)
    tokens = [
        result.value
        for each, result in pairs
        if each.action == "acquire" and each.actor == step.actor and each.via in INHERITING
    ]
    is_latest = step.action == "token" and tokens[-1:] == [difference.new.value]
    return is_shared and is_latest and difference.is_in_block()


def reentry_needs_the_context(difference):
    """In 0.5.0, a thread re-enters a lock that it has acquired for another context."""
    is_reentry = difference.script.kind == "reentrant" and difference.step.action in ACQUISITIONS
    is_pooled = difference.step.via in ("executor", "to_thread")
    is_changed = difference.version == "0.5.0" and difference.is_as_in_other_release
    return is_reentry and is_pooled and is_changed


def generator_prefers_holds_of_its_caller(difference):
    """In 0.6.0, a generator without a hold takes the latest one, even that of another generator."""
    step = difference.step
    earlier = [each for each in difference.script.steps[:-1] if each.action in ACQUISITIONS]
    has_other = any(each.generator not in (None, step.generator) for each in earlier)
    is_shared = difference.version == "0.6.0" and difference.script.kind in SHARED_KINDS
    return is_shared and bool(step.generator) and has_other and difference.new.is_clean


ACCEPTED = (
    releases_disagree,
    warning_is_from_the_later_release,
    object_is_not_a_mutex,
    target_stands_for_its_hold,
    bystander_cannot_release_a_statement,
    exit_ends_only_its_own_hold,
    exit_keeps_the_hold_of_another_actor,
    loss_is_reported,
    lost_reports_a_break,
    lost_is_cleared_by_an_acquisition,
    statement_is_not_exited_in_place_of_an_entry,
    decorator_shares_its_object,
    ambiguous_call_is_reported,
    child_releases_block_of_parent,
    child_releases_lost_hold_of_parent,
    try_is_refused_after_unreleased_loss,
    held_does_not_prevent_a_try,
    release_ends_a_manual_block,
    released_block_has_the_token_of_its_helper,
    reentry_needs_the_context,
    generator_prefers_holds_of_its_caller,
)


def accepted_as(difference):
    """Return the name of the first of `ACCEPTED` that describes `difference`, or None."""
    return next((rule.__name__ for rule in ACCEPTED if rule(difference)), None)
