"""One-line bugs that the lock model must detect."""

import inspect
import textwrap
from collections.abc import Callable
from dataclasses import dataclass
from types import CodeType

from kvorum._kv.fences import enclosing
from kvorum._kv.fences.fencing import Fencing
from kvorum._recipes.locks import ownership, twins
from kvorum._recipes.locks.acquisition import Acquisition
from kvorum._recipes.locks.hold import LockState
from kvorum._recipes.locks.lock import Lock
from kvorum._recipes.locks.owner import Owner
from kvorum._recipes.locks.wait_queue import WaitQueue
from kvorum._recipes.methods import RecipeMethods
from kvorum._transactions.methods import TransactionMethods
from kvorum._transactions.transactions import Transaction
from tests.lock_model.program import Program
from tests.lock_model.scripts.execution import Script


@dataclass(frozen=True)
class Mutant:
    """A change of `old` to `new` in `function`, and a seed that then fails with `violation`.

    A change to the steps changes all programs and scripts. `python -m tests.lock_model --mutant
    NAME --minutes 1` then lists other seeds.
    """

    name: str
    function: Callable
    old: str
    new: str
    kind: type[Program | Script]
    seed: int
    violation: str

    def plant(self, patch):
        function = inspect.unwrap(self.function)
        source = textwrap.dedent(inspect.getsource(function))
        assert source.count(self.old) == 1, f"update the mutant {self.name}"
        module = compile(source.replace(self.old, self.new), f"<mutant {self.name}>", "exec")
        codes = [each for each in module.co_consts if isinstance(each, CodeType)]
        (code,) = [each for each in codes if each.co_name == function.__name__]
        patch.setattr(function, "__code__", code)


MUTANTS = (
    Mutant(
        "admit_waiter_behind_holder",
        WaitQueue._await_turn,
        "self._capacity,",
        "self._capacity + 1,",
        Program,
        3,
        "enters out of turn|a held lock was freed",
    ),
    Mutant(
        "let_child_reenter",
        Owner.is_same,
        "is_same_task and self.thread is caller.thread and ",
        "",
        Script,
        32,
        "a caller enters a lock that another holds",
    ),
    Mutant(
        "let_child_own",
        Lock.owned.fget,
        " and hold.owner.is_same(Owner())",
        "",
        Program,
        0,
        "a child owns the lock of its parent",
    ),
    Mutant(
        "lend_token_of_successor",
        ownership.for_write,
        "if state.is_reused",
        "if False",
        Script,
        0,
        "a caller gets the token of another",
    ),
    Mutant(
        "ignore_holding_in_transaction",
        TransactionMethods._fencing_or_loss,
        "fencing_of(holding,",
        "fencing_of(None,",
        Script,
        8,
        "a caller gets the token of another",
    ),
    Mutant(
        "exit_newest_block",
        Lock._exit_block,
        "hold = hold or ",
        "hold = next(reversed(self._state.holds), None) or ",
        Script,
        14,
        "a release fails with InvalidRequest",
    ),
    Mutant(
        "exit_without_reporting_loss",
        Lock._release,
        "(reason := contender.loss())",
        "(reason := None)",
        Program,
        0,
        "a block does not report its loss",
    ),
    Mutant(
        "ignore_token_of_release",
        Lock._holds_with,
        "hold.contender.token == token",
        "True",
        Program,
        3,
        "a release accepts an unknown token",
    ),
    Mutant(
        "accept_second_acquire",
        ownership.only_acquire,
        "is_acquired or state.is_acquiring",
        "False",
        Script,
        6,
        "an object has two acquisitions",
    ),
    Mutant(
        "free_lock_after_reentry",
        Lock._release,
        "if not contender.depth",
        "if True",
        Script,
        2,
        "a held lock was freed",
    ),
    Mutant(
        "release_exit_stack",
        ownership.released_by,
        "hold.guard is None",
        "not hold.is_block",
        Script,
        11,
        "a release ends a hold that it does not refer to",
    ),
    Mutant(
        "free_tasks_of_lost_block",
        enclosing.FencedBlock.end,
        "if is_lost and",
        "if False and",
        Script,
        2,
        "an unmarked write of a lost block succeeds",
    ),
    Mutant(
        "free_tasks_of_failed_block",
        enclosing.FencedBlock._spares_caller,
        " and self not in _left_by.get()",
        "",
        Program,
        121,
        "an unmarked write of a lost block succeeds",
    ),
    Mutant(
        "reject_timers_of_failed_block",
        enclosing._mark_tasks,
        "block._is_marked = True",
        "pass",
        Program,
        121,
        "an unmarked write fails with LockLost",
    ),
    Mutant(
        "fence_after_release_of_acquire",
        enclosing.Acquired.end,
        "self.drop()",
        "pass",
        Script,
        8,
        "fails with LockLost",
    ),
    Mutant(
        "unfence_acquire_of_exempt_task",
        enclosing.is_in_unfenced,
        " and scope.is_at_home()",
        "",
        Program,
        2,
        "an unmarked write of a lost block succeeds",
    ),
    Mutant(
        "commit_after_inner_lock",
        Transaction._record_inner_holds,
        "block not in self._outer_holds",
        "False",
        Program,
        0,
        "a transaction commits after its lock has ended",
    ),
    Mutant(
        "reject_overtaken_write",
        Fencing.outlast,
        "await _until_left(caller, block, deadline)",
        "pass",
        Program,
        1,
        "an unmarked write fails with LockLost",
    ),
    Mutant(
        "fence_only_with_innermost_lock",
        enclosing.enclosing_blocks,
        "blocks[scope.subject]",
        "blocks[None]",
        Program,
        1,
        "an unmarked write of a lost block succeeds",
    ),
    Mutant(
        "reject_task_that_holds_anew",
        enclosing.enclosing_blocks,
        "blocks[scope.subject]",
        "blocks[scope]",
        Script,
        9,
        "an unmarked write fails with LockLost",
    ),
    Mutant(
        "unfence_inner_lock",
        enclosing.enclosing_blocks,
        "blocks.clear()",
        "return []",
        Script,
        9,
        "an unmarked write of a lost block succeeds",
    ),
    Mutant(
        "send_one_fence_per_partition",
        Fencing.by_group,
        'encoded.get(group, b"") + ',
        "",
        Program,
        2,
        "an unmarked write of a lost block succeeds",
    ),
    Mutant(
        "fence_other_cluster",
        Fencing.by_group,
        "fence._cluster != caller.dispatcher.cluster_id",
        "False",
        Program,
        9,
        "a lock fences the writes to another cluster",
    ),
    Mutant(
        "trust_hold_with_older_token",
        Acquisition._keep,
        "earlier.lose()",
        "pass",
        Script,
        3,
        "an object has two acquisitions",
    ),
    Mutant(
        "reenter_detached_helper",
        twins._check_helper,
        "entering is not None",
        "False",
        Program,
        26,
        "unrelated code re-enters",
    ),
    Mutant(
        "share_event_between_holders",
        LockState.add,
        "if is_taken",
        "if False",
        Script,
        11,
        "'lost' is wrongly False",
    ),
    Mutant(
        "keep_deposed_leader_running",
        RecipeMethods.election,
        "not is_for_thread()",
        "False",
        Program,
        5,
        "a deposed leader is not cancelled",
    ),
)
