"""The request with which ``kvorum backup restore`` starts ``kvorum-server restore``.

The CLI parses and validates the options, and its ``--help`` describes them.
"""

import json
from dataclasses import asdict, dataclass, field, fields

PARTITIONS_MAX = 1 << 16
REVISION_BUMP_DEFAULT = 1_000_000_000
"""The default number that a restore or recovery adds to the revision.

Writes made after a backup are lost in a restore. The large increase avoids reusing their revisions.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreOptions:
    """How the new cluster differs from the backup. All its nodes need the same options."""

    partitions: int | None = None
    """None keeps the number in the backup."""
    accepts_loss: bool = False
    """Whether the number of partitions may change although the backup is not final."""
    replicas: int | None = None
    revision_bump: int = REVISION_BUMP_DEFAULT
    revision_min: int | None = None
    write_quorum: int | None = None
    """0 is a majority. So is None, which on a node keeps the old cluster's quorum instead."""
    level: int = 0
    """The feature level, unless the backup needs a higher one. 0 selects the default."""
    without_users: bool = False
    access: str | None = None
    """On a node: whether to keep the later changes of access in its old catalog."""
    is_archived: bool = False
    """Whether the backup was built from an archive, to whose changes `access` was applied."""
    limits: dict[str, int] = field(default_factory=dict)
    """The cluster limits to raise."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreTarget:
    """The node to restore.

    With `token`, all fields but `config` are set, and the node loads only its own partitions.
    Otherwise the server's variables and configuration file supply the missing fields.
    """

    config: str | None = None
    data: str | None = None
    name: str | None = None
    initial_cluster: str | None = None
    token: str | None = None
    only_locates: bool = False
    """Whether to print the data directory instead of restoring."""


def encode_request(file: str, target: RestoreTarget, options: RestoreOptions) -> str:
    """Return the request to restore `file`, which is "-" for standard input."""
    values = {one.name: getattr(options, one.name) for one in fields(RestoreOptions)}
    return json.dumps([file, asdict(target), values])


def decode_request(text: str) -> tuple[str, RestoreTarget, RestoreOptions]:
    """Reverse `encode_request`. Raise TypeError or ValueError if `text` is not a request."""
    file, target, options = json.loads(text)
    return file, RestoreTarget(**target), RestoreOptions(**options)
