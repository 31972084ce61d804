"""Choose the steps of a script, in a style that depends on the seed."""

from tests.lock_model.scripts.script import OBJECTS, SCOPES, Step
from tests.lock_model.writing import Write

CHILDREN_MAX = 4


class Chooser:
    def __init__(self, random, rules, actors, keys):
        self.random = random
        self.rules = rules
        self.actors = actors
        self.keys = keys
        self.indirect = random.choice((0.1, 0.4, 0.8))
        self.in_generator = random.choice((0, 0, 0.3))
        self.through_other = random.choice((0, 0.2, 0.5))
        self.through_target = random.choice((0, 0.3))
        self.losses = random.choice((0, 1, 2, 4))
        self.blocks = random.choice((0, 1, 1, 3))
        self.entries = random.choice((0, 0, 1))
        self.acquires = random.choice((0.1, 1, 1))
        self.writes = random.choice((2, 12))
        self.ways = random.choices(actors.VIAS, k=2)

    def choose(self, number):
        choice, chance = self.random.choice, self.random.random
        actor = choice(["a", *self.actors.inboxes])
        via = choice(self.ways) if chance() < self.indirect else "direct"
        generator = choice("gh") if chance() < self.in_generator else None
        weights = self.weights(actor, generator)
        (action,) = self.random.choices(list(weights), list(weights.values()))
        if action in ("break", "expire"):
            token = choice(self.rules.grants).token if action == "break" else None
            return Step(number, action, argument=token)
        if action in (*SCOPES, "exit", "spawn") and not generator:
            via = "direct"
        subject, argument = self.subject(action), None
        if action == "release_token":
            argument = choice(self.rules.holds).grant.token + 10**9 * (chance() < 0.1)
        elif action in ("write", "unmarked"):
            argument = Write.choose(self.random, self.keys, clients=1 + (action == "unmarked"))
            action = "write"
        return Step(number, action, subject, actor, via, generator, argument)

    def weights(self, actor, generator):
        rules, actors = self.rules, self.actors
        blocks = actors.blocks.get(generator or actor)
        is_free = rules.is_free(rules.handles["lock"])
        acquires = 1 if is_free else 0.3 if rules.kind == "reentrant" else 0.05
        is_held = bool(rules.holds)
        can_spawn = len(actors.inboxes) < 2 + CHILDREN_MAX and not generator
        return {
            "acquire": 8 * acquires * self.acquires,
            "try_acquire": (1 + acquires) * self.acquires,
            "acquire_unless_held": 0.5 * self.acquires,
            "with": 6 * acquires * self.blocks * (not (generator and blocks)),
            "with_in_helper": 4 * acquires * bool(generator),
            "with_manager": acquires * self.blocks * (not generator),
            "decorated": acquires * self.blocks * (not generator),
            "enter_context": 3 * acquires * self.entries,
            "__enter__": 2 * acquires * self.entries,
            "release": 0.2 + 4 * is_held,
            "release_token": is_held,
            "release_if_held": 0.7,
            "release_if_owned": 1,
            "exit": 8 * bool(blocks),
            "close": 3 * bool(actors.entries),
            "held": 1.5,
            "owned": 1.5,
            "remaining": 0.3,
            "lost": 1 + 8 * (len(rules.handles["lock"].holds) > 1),
            "token": 0.2 + 1.5 * is_held,
            "fence": 0.2 + is_held,
            "write": 0.2 + is_held,
            "unmarked": self.writes,
            "unfenced": (0.3 + bool(blocks)) * (not generator),
            "spawn": can_spawn * (4 if blocks else 0.2),
            "break": self.losses * bool(rules.grants),
            "expire": self.losses * bool(rules.grants) / 2,
        }

    def subject(self, action):
        if action in ("exit", "spawn", "unfenced", "unmarked"):
            return None
        if action == "close":
            return self.random.choice(list(self.actors.entries))
        targets = [subject for subject in self.rules.handles if subject not in OBJECTS]
        if targets and self.random.random() < self.through_target:
            return self.random.choice(targets[-2:])
        return OBJECTS[self.random.random() < self.through_other]
