"""Compare the current client with released ones, and reduce a script that differs."""

import os
import pickle
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from dataclasses import replace

from tests.integration.support.released import RELEASES, ROOT, installed
from tests.lock_model.comparison.differences import Difference, accepted_as
from tests.lock_model.comparison.execution import run
from tests.lock_model.comparison.script import READS
from tests.lock_model.violation import Violation

VERSIONS = ("0.5.0", "0.6.0")


@contextmanager
def released_clients(cluster):
    """Start a worker for each of `VERSIONS`, and yield the processes by version."""
    with ExitStack() as stack:
        workers = {}
        for release in RELEASES:
            if release.version in VERSIONS:
                modules = str(installed(release))
                module = "tests.lock_model.comparison.worker"
                process = subprocess.Popen(
                    [sys.executable, "-m", module, cluster.endpoints, modules],
                    cwd=ROOT,
                    env=os.environ | {"PYTHONPATH": modules},
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                )
                workers[release.version] = stack.enter_context(process)
                stack.callback(process.kill)
        yield workers


class Comparison:
    def __init__(self, cluster, operator, workers):
        self.endpoints = cluster.endpoints
        self.operator = operator
        self.workers = workers

    def check(self, version, seed, *, reduce=True):
        """Raise `Violation` if the script of `seed` has other results now than with `version`.

        Return the name of the accepted difference that ended the comparison, or None.
        """
        script, expected = self.request(version, "generate", seed)
        difference = self.compare(version, script, expected)
        if difference is None:
            return None
        if name := accepted_as(difference):
            return name
        if reduce:
            difference = self.reduced(difference)
        violation = Violation(f"'{difference.step.action}' differs from {version}")
        violation.add_note(f"seed {seed}: {difference}")
        raise violation

    def compare(self, version, script, expected):
        """Return the first difference from `expected`, or None."""
        results = run(self.endpoints, self.operator, script)
        for index, (old, new) in enumerate(zip(expected, results, strict=False)):
            if not old.is_clean:
                break
            if old != new:
                script = replace(script, steps=script.steps[: index + 1])
                (other,) = set(VERSIONS) - {version}
                others = self.request(other, "run", script)
                is_comparable = len(others) > index and others[:index] == expected[:index]
                alternative = others[index] if is_comparable else None
                return Difference(version, script, results[: index + 1], old, alternative)
        return None

    def reduced(self, difference):
        """Remove and simplify steps while a difference remains that is not accepted."""
        calls = [step for step in difference.script.steps[:-1] if step.action not in READS]
        difference = self.with_steps(difference, [*calls, difference.step])
        for change in (None, {"via": "direct"}, {"generator": None}, None):
            for step in reversed(difference.script.steps):
                steps = list(difference.script.steps)
                if step in steps:
                    index = steps.index(step)
                    steps[index : index + 1] = [replace(step, **change)] if change else []
                    difference = self.with_steps(difference, steps)
        return difference

    def with_steps(self, difference, steps):
        """Return the difference that `steps` cause, or `difference` if they cause none."""
        script = replace(difference.script, steps=tuple(steps))
        if script == difference.script:
            return difference
        expected = self.request(difference.version, "run", script)
        if not all(result.is_clean for result in expected):
            return difference
        found = self.compare(difference.version, script, expected)
        return found if found and not accepted_as(found) else difference

    def request(self, version, name, argument):
        worker = self.workers[version]
        pickle.dump((name, argument), worker.stdin)
        worker.stdin.flush()
        return pickle.load(worker.stdout)
