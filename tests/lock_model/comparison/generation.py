"""Generate a script that the imported client runs without a warning or an error.

No model predicts the results. The generator tries each step, and after an unclean one, it replays
the earlier steps and tries another.

A script has at most one lost hold at a time. One that has manual entries, or releases the hold of a
running block, has no losses or calls through a target. Only the block of an exclusive
lock is released. Beyond these limits, the released clients often contradict each other, or end the
hold of an unrelated caller, so they cannot serve as a reference.
"""

import random
from dataclasses import replace

from kvorum import Lock
from tests.lock_model.comparison.execution import executed
from tests.lock_model.comparison.script import (
    ACQUISITIONS,
    BLOCKS,
    ENTRIES,
    KINDS,
    OBJECTS,
    PERMITS,
    RELEASES,
    SHARED_KINDS,
    Script,
    Step,
)

STEPS = 24
ATTEMPTS = 5
CHILDREN_MAX = 2
HAS_OWNED = hasattr(Lock, "owned")


def generate(endpoints, operator, seed):
    """Return a script and its results."""
    script = Script(KINDS[seed // 2 % len(KINDS)], bool(seed % 2))
    chooser = Chooser(seed, script.kind)
    for _ in range(ATTEMPTS):
        with executed(endpoints, operator, script) as execution:
            while len(script.steps) < STEPS:
                step = chooser.choose(script.steps, execution)
                if not execution.perform(step):
                    break
                script = replace(script, steps=(*script.steps, step))
            else:
                break
    return script, execution.results[: len(script.steps)]


class Chooser:
    """Chooses steps that are likely to be clean, in a style that depends on the seed."""

    def __init__(self, seed, kind):
        self.random = random.Random(seed)
        self.kind = kind
        self.indirect = self.random.choice((0.1, 0.4, 0.8))
        self.in_generator = self.random.choice((0, 0, 0.3))
        self.through_other = self.random.choice((0, 0.2))
        self.through_target = self.random.choice((0, 0.3))
        self.losses = self.random.choice((0, 1, 2))
        self.blocks = self.random.choice((0, 1, 1))
        self.entries = self.random.choice((0, 0, 1))
        self.ways = self.random.choices(range(4), k=2)
        self.releases_blocks = not self.losses
        if self.releases_blocks:
            self.through_target = 0
        else:
            self.entries = 0  # their exits can end the hold of a running block

    def choose(self, steps, execution):
        while True:
            step = self.propose(steps, execution)
            if not may_release_a_block(step, steps, execution):
                return step
            if self.releases_blocks and self.kind not in SHARED_KINDS:
                return step

    def propose(self, steps, execution):
        choice, chance = self.random.choice, self.random.random
        actors = execution.actors
        actor = choice(["a", *actors.inboxes])
        via = actors.VIAS[choice(self.ways)] if chance() < self.indirect else "direct"
        generator = choice("gh") if chance() < self.in_generator else None
        blocks = actors.blocks.get(generator or actor)
        holders = sorted(execution.holders.values())
        is_shared = self.kind in SHARED_KINDS
        is_free = len(holders) < (PERMITS if is_shared else 1)
        acquires = 1 if is_free else 0.3 * (self.kind == "reentrant")
        holds = unreleased(steps, execution.results)
        is_held = bool(holders) or holds > 0
        losses = self.losses * (len(holders) >= max(1, holds))
        weights = {
            "acquire": 8 * acquires,
            "try_acquire": 1 + acquires,
            "acquire_unless_held": 0.5,
            "with": 6 * acquires * self.blocks * (not (generator and blocks)),
            "with_in_helper": 4 * acquires * bool(generator),
            "decorated": acquires * self.blocks * (not generator),
            "enter_context": 3 * acquires * self.entries,
            "__enter__": 2 * acquires * self.entries,
            "release": 4 * is_held,
            "release_if_held": 0.7,
            "release_if_owned": HAS_OWNED,
            "exit": 4 * bool(blocks),
            "close": 3 * bool(actors.entries),
            "held": 1.5,
            "owned": 1.5 * HAS_OWNED,
            "remaining": 0.3,
            "lost": 1,
            "token": 1.5 * is_held,
            "fence": bool(holders),
            "write": bool(holders),
            "spawn": 0.7 * (len(actors.inboxes) < 2 + CHILDREN_MAX and not generator),
            "break": losses,
            "expire": losses * (len(holders) == 1),
        }
        (action,) = self.random.choices(list(weights), list(weights.values()))
        number = len(steps)
        if action in ("break", "expire"):
            return Step(number, action, choice(holders) if action == "break" else None)
        if action in (*BLOCKS, "exit", "spawn") and not generator:
            via = "direct"
        return Step(number, action, self.subject(action, actors), actor, via, generator)

    def subject(self, action, actors):
        if action in ("exit", "spawn"):
            return None
        if action == "close":
            return self.random.choice(list(actors.entries))
        targets = [subject for subject in actors.objects if subject not in OBJECTS]
        if targets and self.random.random() < self.through_target:
            return self.random.choice(targets[-2:])
        return OBJECTS[self.random.random() < self.through_other]


def may_release_a_block(step, steps, execution):
    """Return whether `step` is a release during a block, and its caller has nothing to release."""
    actors = execution.actors
    is_in_block = any(actors.blocks.values()) or actors.entries
    if not (is_in_block and step.action.startswith("release")):
        return False
    pairs = [
        (each, result)
        for each, result in zip(steps, execution.results, strict=False)
        if (each.subject, each.actor, each.generator) == (step.subject, step.actor, step.generator)
        and each.via == "direct"
        and each.action not in (*BLOCKS, *ENTRIES, "acquire_unless_held")
    ]
    return step.via != "direct" or not pairs or unreleased(*zip(*pairs, strict=True)) <= 0


def unreleased(steps, results):
    """Estimate the number of holds, including lost ones."""
    actions = [
        step.action
        for step, result in zip(steps, results, strict=False)
        if result.value is not False
    ]
    return sum((action in ACQUISITIONS) - (action in RELEASES) for action in actions)
