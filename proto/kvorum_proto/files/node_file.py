"""A node file: the options, the certificate and the key of one node, as a JSON object.

``kvorum cluster create`` writes node files, and ``kvorum-server install`` reads one.
"""

import dataclasses
import json
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from kvorum_proto.files.user_files import decode_text

FORMAT = 1
SUFFIX = ".node"
BYTES_MAX = 1 << 20

type Options = dict[str, str | int]


class NodeFileError(Exception):
    """A node file is unreadable or invalid. The message gives the reason and the remedy."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeFile:
    cluster: str
    """A random ID that all files of a cluster share. Unlike the cluster's ID, it survives a
    restore.
    """
    written: datetime
    """Later in each new version of the file, even if the clock was set back."""
    name: str
    endpoints: str
    """The addresses that clients should use, separated by commas."""
    options: Options
    """The node's options, other than its name and its paths."""
    ca: str
    certificate: str
    key: str

    @classmethod
    def read(cls, path: Path) -> NodeFile:
        """Read the file at `path`, or raise NodeFileError."""
        try:
            with path.open("rb") as file:
                fields = json.loads(decode_text(file.read(BYTES_MAX)))
            if fields["format"] != FORMAT:
                raise NodeFileError(
                    f"{path} has format {fields['format']!r}, but this release reads only format "
                    f"{FORMAT}; upgrade kvorum"
                )
            options = fields["options"]
            if not all(isinstance(value, str | int) for value in options.values()):
                raise TypeError
            return cls(
                cluster=str(fields["cluster"]),
                written=datetime.fromisoformat(fields["written"]).astimezone(UTC),
                name=str(fields["name"]),
                endpoints=str(fields["endpoints"]),
                options=options,
                ca=str(fields["ca"]),
                certificate=str(fields["certificate"]),
                key=str(fields["key"]),
            )
        except OSError as error:
            raise NodeFileError(f"cannot read {path}: {error.strerror}") from None
        except AttributeError, KeyError, RecursionError, TypeError, ValueError:
            raise NodeFileError(
                f"{path} is not a complete node file; use a file NAME{SUFFIX} from the directory "
                "of 'kvorum cluster create'"
            ) from None

    def encode(self) -> bytes:
        fields = {"format": FORMAT, **dataclasses.asdict(self), "written": self.written.isoformat()}
        return f"{json.dumps(fields, indent=2)}\n".encode()
