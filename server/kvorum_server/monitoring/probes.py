"""Responses to the Kubernetes-style probes ``/livez`` and ``/readyz``.

The status is 200 or 503. The body has a line for each required check that failed, or for all checks
if verbose.
"""

from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Check:
    """The result of a health check. ``failure`` is a short reason, or empty if the check passes.

    A check that is not ``required`` appears in metrics and verbose responses, but the node stays
    ready if it fails.
    """

    name: str
    failure: str = ""
    required: bool = True

    @property
    def fails_probe(self) -> bool:
        return self.required and bool(self.failure)


def unready_reason(checks: Sequence[Check]) -> str:
    """Return why the node is not ready, or an empty string."""
    return "; ".join(check.failure for check in checks if check.fails_probe)


def report(name: str, checks: Sequence[Check], *, verbose: bool) -> tuple[int, str]:
    """Return the HTTP status and body of the health endpoint `name`, given its `checks`.

    >>> report("readyz", [Check("member"), Check("leader")], verbose=False)
    (200, 'ok\\n')
    >>> status, text = report("readyz", [Check("member"), Check("leader", "none")], verbose=True)
    >>> print(status, text, end="")
    503 [+] member: ok
    [-] leader: none
    readyz failed
    """
    failed = any(check.fails_probe for check in checks)
    lines = [
        f"[-] {check.name}: {check.failure}" if check.failure else f"[+] {check.name}: ok"
        for check in checks
        if verbose or check.fails_probe
    ]
    if failed:
        lines.append(f"{name} failed")
    elif verbose:
        lines.append(f"{name} passed")
    else:
        lines.append("ok")
    return 503 if failed else 200, "\n".join(lines) + "\n"
