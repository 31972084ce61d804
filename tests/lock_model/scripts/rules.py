"""The documented rules of ownership and fencing, as a check of each result of a script.

Where the documentation allows several results, the state follows the one that the client returned.
"""

from kvorum import InvalidRequest, LeaseLost, Locked, LockLost
from tests.lock_model.model import PERMITS
from tests.lock_model.remedies import require_documented
from tests.lock_model.scripts.script import BLOCKS, ENTRIES, SKIPPED
from tests.lock_model.scripts.state import (
    EITHER,
    UNFENCED,
    Caller,
    Grant,
    Handle,
    Hold,
    claimed,
    preferred,
)
from tests.lock_model.violation import require
from tests.lock_model.writing import check_unmarked


class Rules:
    def __init__(self, kind, is_async):
        self.kind = kind
        self.is_async = is_async
        self.handles = {
            "lock": Handle(is_exclusive=kind not in ("permit", "read_write")),
            "other": Handle(is_exclusive=kind != "permit"),
        }
        self.actors = {name: Caller.new() for name in "ab"}
        self.executor = Caller.new()
        self.holds = []
        """The unreleased holds, oldest first."""
        self.blocks = {}
        """The running blocks of each actor and generator, innermost last."""
        self.entries = {}
        """The handle of each open entry."""
        self.may_warn = False
        """Whether the latest step may have warned."""

    @property
    def grants(self):
        """The grants that the cluster must list."""
        return list(dict.fromkeys(hold.grant for hold in self.holds if not hold.grant.is_lost))

    def is_free(self, handle):
        if self.kind == "permit":
            return len(self.grants) < PERMITS
        return not any(handle.is_exclusive or grant.is_exclusive for grant in self.grants)

    def check(self, step, result):
        """Raise `Violation` unless `result`, a value or an error, is allowed. Update the state."""
        self.may_warn = False
        caller = self.actors[step.actor].via(step.via, self.executor)
        handle = self.handles.get(step.subject)
        blocks = self.blocks.setdefault(step.generator or step.actor, [])
        match step.action:
            case "break" | "expire":
                for grant in self.grants:
                    if step.argument in (None, grant.token):
                        grant.is_lost, grant.is_noticed = True, step.action == "expire"
            case "spawn":
                self.actors[step.number] = Caller.new(caller.context.copy())
            case "unfenced":
                caller.context.scopes.append(UNFENCED)
                caller.context.exemptions += 1
                blocks.append(UNFENCED)
            case "exit" if blocks[-1] is UNFENCED:
                caller.context.exemptions -= 1
                scopes = caller.context.scopes
                del scopes[-1 - scopes[::-1].index(blocks.pop())]
            case "exit":
                self.exit(blocks.pop(), caller, result)
            case "close":
                self.close(self.entries.pop(step.subject), caller, result)
            case "write" if handle is None:
                check_unmarked(result, rejections(caller.context))
            case "write" | "token" | "fence":
                self.identify(step.action, handle, caller, result)
            case "held" | "remaining" | "owned" | "lost":
                self.describe(step.action, handle, caller, result)
            case "release_token":
                self.release_token(step.argument, handle, caller, result)
            case "release":
                self.release(handle.holds, caller, result)
            case "release_if_held" | "release_if_owned":
                self.describe(step.action.rpartition("_")[2], handle, caller, result != SKIPPED)
                if result != SKIPPED:
                    self.release(handle.holds, caller, result)
            case "acquire_unless_held":
                self.describe("held", handle, caller, result == SKIPPED)
                if result != SKIPPED:
                    self.acquire(step, handle, caller, result)
            case _:
                self.acquire(step, handle, caller, result)

    # --- Acquiring ---

    def acquire(self, step, handle, caller, result):
        is_block = step.action in (*BLOCKS, "with_in_helper")
        own = [hold for hold in self.holds if hold.is_own(caller)]
        outer = [hold for hold in own if hold.is_block and self.kind == "reentrant"]
        rival = None if is_block else handle.acquisition
        breaks = self.breaks(step, handle, own, rival)
        if isinstance(result, (InvalidRequest, LockLost)):
            require_documented(result, breaks)
            return
        self.may_warn = bool(rival and rival.grant.is_lost)  # that it has not been released
        if result is False or isinstance(result, Locked):
            is_try = step.action in ("try_acquire", "acquire_unless_held")
            require(is_try == (result is False), "a failed acquisition has the wrong result")
            require(rival or not self.is_free(handle), "a caller waits for a free lock")
            must_raise = self.kind == "reentrant" and any(not hold.grant.is_lost for hold in own)
            require(not must_raise, "a re-entry waits for its own lock")
            return
        require_no_error(result, "an acquisition")
        require(outer or not rival, "an object has two acquisitions")
        if outer:
            grant = outer[-1].grant
            require(True in grant.seems_held, "a lost lock is re-entered")
        else:
            require(self.is_free(handle), "a caller enters a lock that another holds")
            grant = Grant(handle.is_exclusive)
        if step.action == "acquire":
            require(grant.token in (None, result), "a re-entry has another token")
            grant.token = result
        if step.action == "with_in_helper":
            require(result is True, "a caller gets the token of another")
        can_move = step.action == "with" and bool(step.generator)
        is_entered = is_block or step.action in ENTRIES
        fences = grant.is_exclusive and (is_entered or not caller.context.exemptions)
        hold = Hold(grant, caller, is_block, is_entered, can_move, fences)
        self.add(step, handle, hold)

    def breaks(self, step, handle, own, rival):
        """Return the names of the `REMEDIES` that an acquisition may raise."""
        is_reentrant = self.kind == "reentrant"
        in_generator = is_reentrant and step.generator
        conditions = {
            "generator": in_generator and step.action == "with" and not self.is_async,
            # The async generator has continued in another task.
            "nested block": in_generator
            and self.is_async
            and self.blocks[step.generator]
            and not own,
            "re-entry": is_reentrant and own and (rival or not any(hold.is_block for hold in own)),
            "second acquire": rival and not handle.is_exclusive,
            "own loss": any(
                hold.grant.is_lost and (is_reentrant or hold in claimed(handle.holds))
                for hold in own
            ),
        }
        return [name for name, condition in conditions.items() if condition]

    def add(self, step, handle, hold):
        for other in handle.holds:
            if other.is_disowned and other.is_own(hold.caller):
                other.fences = False
        self.holds.append(hold)
        handle.history.append(hold)
        hold.caller.context.scopes.append(hold)
        if step.action == "with_in_helper":
            self.end(hold, hold.caller)
            return
        if hold.is_entered and step.action != "decorated":
            self.handles[step.number] = Handle(handle.is_exclusive, True, [hold])
        if hold.is_block:
            self.blocks[step.generator or step.actor].append(hold)
        elif hold.is_entered:
            self.entries[step.number] = handle

    # --- Releasing ---

    def end(self, hold, caller):
        hold.is_released = True
        self.holds.remove(hold)
        is_home = caller.context is hold.caller.context
        hold.caller.context.scopes.remove(hold)
        if hold.grant.is_lost and hold.is_entered:
            # An exit in another context cannot distinguish the home context from its copies.
            hold.rejections = {True} if is_home and self.must_notice(hold) else EITHER

    def must_notice(self, hold):
        """Return whether the end of `hold` reveals a loss. That of a re-entry sends no request."""
        others = [other for other in self.holds if other.grant is hold.grant and other is not hold]
        return hold.grant.is_lost and (hold.grant.is_noticed or not others)

    def exit(self, hold, caller, result):
        if not result:
            require(not self.must_notice(hold), "a block does not report its loss")
        else:
            is_allowed = hold.grant.is_lost and isinstance(result, LockLost)
            require(is_allowed, f"a block ends with {type(result).__name__}")
        self.end(hold, caller)

    def close(self, handle, caller, result):
        entries = [hold for hold in handle.holds if hold.is_entered and not hold.is_block]
        self.exit(preferred(entries, caller)[0], caller, result)  # only re-entries make several

    def release(self, holds, caller, result):
        if acquired := [hold for hold in preferred(holds, caller) if not hold.is_entered]:
            require_no_error(result, "a release")
            self.end(acquired[0], caller)
        else:
            require(result is not None, "a release ends a hold that it does not refer to")
            is_entered = any(hold.is_entered for hold in holds)
            require_documented(result, ["release of a block" if is_entered else "not held"])

    def release_token(self, token, handle, caller, result):
        holds = [hold for hold in self.holds if hold.grant.token == token]
        if holds := [hold for hold in holds if hold.grant.is_exclusive == handle.is_exclusive]:
            self.release(holds, caller, result)
        else:
            require(result is not None, "a release accepts an unknown token")
            require_documented(result, ["unknown token"])

    # --- Properties ---

    def identify(self, action, handle, caller, result):
        """Check `token`, `fence` or a write with `holding`."""
        hold = handle.hold_of(caller)
        if hold is None and handle.holds and not handle.is_reused:
            hold = handle.holds[-1]
        if hold is None:
            is_rejected = isinstance(result, (LockLost, InvalidRequest))
            require(is_rejected, "a caller gets the token of another")
            if handle.holds:
                require_documented(result, ["reused object"])
        elif not isinstance(result, Exception):
            if action == "write":
                require(not hold.grant.is_lost, "a lost holder can write")
                require(False in rejections(caller.context), "holding removes a fence")
            else:
                require(result == hold.grant.token, "a caller gets the token of another")
                require(action == "token" or True in hold.grant.seems_held, "a lost fence is valid")
        elif hold.can_move and len(handle.holds) > 1 and not hold.grant.is_lost:
            # The context of a generator's block may belong to other code by now.
            require_documented(result, ["reused object"])
        else:
            is_rejected = action == "write" and True in rejections(caller.context)
            is_allowed = (hold.grant.is_lost or is_rejected) and isinstance(result, LeaseLost)
            require(is_allowed, f"a holder's {action} fails with {type(result).__name__}")

    def describe(self, name, handle, caller, result):
        hold = handle.hold_of(caller)
        holds = [hold] if hold else claimed(handle.holds)
        held = set().union(*[each.grant.seems_held for each in holds]) or {False}
        if len(holds) > 1 and any(each.grant.is_noticed for each in holds):
            held = {False}  # the caller may work for the lost hold
        if name == "lost" and holds:
            allowed = {not value for value in held}
        elif name == "lost":
            allowed = {False, any(each.grant.is_lost for each in handle.history)}
        elif name == "owned" and not (handle.is_target and not handle.is_reused):
            is_own = hold and hold.is_own(caller)
            allowed = held if is_own else {False}
            self.may_warn = bool(handle.holds) and not is_own
            if is_own and not (result or hold.is_entered):
                hold.is_disowned = hold.grant.is_noticed = True
        else:
            allowed = held
        require(result in allowed, f"'{name}' is wrongly {result!r}")


def rejections(context):
    """Return whether an unmarked write in `context` may be rejected, accepted, or both."""
    results = set()
    for scope in reversed(context.scopes):
        if scope is UNFENCED:
            break
        if not scope.fences:
            continue
        if not scope.is_released:
            return results | {scope.grant.is_lost}
        if scope.rejections == {True}:
            return results | {True}
        results |= scope.rejections - {False}
    return results | {False}


def require_no_error(result, subject):
    require(not isinstance(result, Exception), f"{subject} fails with {type(result).__name__}")
