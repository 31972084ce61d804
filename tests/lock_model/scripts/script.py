"""The steps of a script, and their results."""

from dataclasses import dataclass

KINDS = ("lock", "reentrant", "permit", "read_write", "leadership")
OBJECTS = ("lock", "other")
"""Two objects with one name. For a read-write lock, they are the reader and the writer."""
BLOCKS = ("with", "decorated", "with_manager")
"""The acquisitions that enclose the next steps of their actor or generator, up to an "exit"."""
SCOPES = (*BLOCKS, "unfenced")
ENTRIES = ("enter_context", "__enter__")
"""The acquisitions that any actor can undo with a "close"."""


@dataclass(frozen=True)
class Step:
    """One call.

    Attributes:
        number: Names the target, entry or child that the step creates.
        subject: One of `OBJECTS`, or the number of the step that created a target or an entry.
        actor: A long-lived thread or task: "a", "b", or the number of a "spawn".
        via: How the actor makes the call (see `actors`).
        generator: The generator that the call resumes, and that performs the action.
        argument: The token to release or break, or the `Write`.
    """

    number: int
    action: str
    subject: str | int | None = None
    actor: str | int = "a"
    via: str = "direct"
    generator: str | None = None
    argument: object = None

    def __str__(self):
        arguments = [str(each) for each in (self.subject, self.argument) if each is not None]
        via = "" if self.via == "direct" else f" via {self.via}"
        generator = f" in generator {self.generator}" if self.generator else ""
        call = f"{self.action}({', '.join(arguments)})"
        return f"{self.number}. actor {self.actor}{via}{generator}: {call}"


SKIPPED = "skipped"
"""The result of a conditional call that was not made."""
