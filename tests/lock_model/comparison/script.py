"""Scripts and their results, as plain data that processes exchange."""

from dataclasses import dataclass

KINDS = ("lock", "reentrant", "permit", "read_write", "leadership")
SHARED_KINDS = ("permit", "read_write")
PERMITS = 2
OBJECTS = ("lock", "other")
"""Two objects with one name. For a read-write lock, they are the reader and the writer."""
BLOCKS = ("with", "decorated")
"""The actions that enclose the next steps of their actor or generator, up to an "exit"."""
ENTRIES = ("enter_context", "__enter__")
"""The actions that any actor can undo with a "close"."""
ACQUISITIONS = ("acquire", "try_acquire", "acquire_unless_held", *BLOCKS, *ENTRIES)
READS = ("held", "owned", "remaining", "lost", "token", "fence", "write")
RELEASES = ("release", "release_if_held", "release_if_owned", "exit", "close")


@dataclass(frozen=True)
class Step:
    """One call.

    Attributes:
        number: Names the target, entry or child that the step creates.
        subject: One of `OBJECTS`, or the number of the step that created a target or an entry. For
            a "break", the ordinal of the acquisition.
        actor: A long-lived thread or task: "a", "b", or the number of a "spawn".
        via: How the actor makes the call (see `actors`).
        generator: The generator that the call resumes, and that performs the action.
    """

    number: int
    action: str
    subject: str | int | None = None
    actor: str | int = "a"
    via: str = "direct"
    generator: str | None = None

    def __str__(self):
        subject = "" if self.subject is None else self.subject
        via = "" if self.via == "direct" else f" via {self.via}"
        generator = f" in generator {self.generator}" if self.generator else ""
        return f"{self.number}. actor {self.actor}{via}{generator}: {self.action}({subject})"


@dataclass(frozen=True)
class Script:
    kind: str
    is_async: bool
    steps: tuple[Step, ...] = ()

    def __str__(self):
        return f"{self.kind}, {'asyncio' if self.is_async else 'blocking'}"


@dataclass(frozen=True)
class Result:
    """The observable outcome of a step. Tokens are replaced with the ordinals of acquisitions.

    Attributes:
        holders: The acquisitions that the cluster lists after the step.
    """

    value: object
    holders: tuple[int, ...]
    error: str | None = None
    warning: str | None = None

    @property
    def is_clean(self):
        return not (self.error or self.warning)

    def __str__(self):
        warning = f", warns {self.warning!r}" if self.warning else ""
        return f"{self.error or self.value}, holders {list(self.holders)}{warning}"
