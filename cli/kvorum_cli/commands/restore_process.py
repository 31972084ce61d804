"""Create data directories for ``kvorum backup restore``, one subprocess per node.

The CLI knows the layout of a local cluster (``local.cluster``). Only ``kvorum-server restore``
knows the contents of a data directory, and it creates one atomically. The list of nodes,
``cluster.json``, is written last, so ``kvorum up`` rejects an incomplete restore. If one directory
fails, the earlier ones are removed.

The subprocess reports progress and its final result as JSON lines, and an error or warning as one
line on standard error.

The subprocess runs in a new POSIX session, so Ctrl-C in the terminal does not reach it. The CLI
sends it SIGTERM instead. A subprocess that received both signals could be interrupted by the second
during its cleanup.
"""

import contextlib
import json
import os
import secrets
import shutil
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import BinaryIO

from kvorum_cli.commands.backup_text import partitioning_warnings
from kvorum_cli.commands.progress import Show
from kvorum_cli.commands.restore_access import list_changes
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.input_files import input_name
from kvorum_cli.local.cluster import ClusterOptions, LocalCluster, require_server
from kvorum_proto.backup_pb2 import BackupHeader
from kvorum_proto.credentials.access_changes import AccessChanges
from kvorum_proto.files.git_ignore import is_unused, make_ignored, remove_if_unused
from kvorum_proto.files.restore_request import (
    REVISION_BUMP_DEFAULT,
    RestoreOptions,
    RestoreTarget,
    encode_request,
)
from kvorum_proto.runtime.server_extra import server_environment
from kvorum_proto.wire.backup_file import BackupError, BackupReader

USAGE_CODE = 2
REFUSED_CODE = 1
"""The exit code of ``kvorum-server restore`` when it cannot restore the backup."""
SERVER_PREFIX = "kvorum-server: "


@dataclass(frozen=True, slots=True, kw_only=True)
class Options(RestoreOptions):
    """The backup, and the options for every node."""

    file: Path
    stream: BinaryIO | None = None
    """The backup as a seekable stream, if `file` is an archive or inaccessible to a subprocess."""
    revision_above: int = 0
    """The default of `revision_min` exceeds this revision, even if the clock is behind."""

    @property
    def size_bytes(self) -> int:
        return os.stat(self.stream.fileno() if self.stream else self.file).st_size

    def with_first_revision(self) -> Options:
        """Return the options with a `revision_min`, which is the same for all nodes."""
        # No partition sustains a million writes per second. The time in microseconds therefore
        # exceeds every revision that was issued after an earlier restore of the same file.
        now_us = time.time_ns() // 1000
        first = now_us
        if now_us <= self.revision_above:
            first = self.revision_above + REVISION_BUMP_DEFAULT
        return replace(self, revision_min=self.revision_min or first)


@dataclass(frozen=True, slots=True)
class Restored:
    """The result of a restore. `revisions` maps each group to its revision."""

    data: Path
    """The directory of the node that was restored last."""
    names: tuple[str, ...]
    cluster_id: str
    items: int
    revisions: dict[int, int]
    file_items: int
    """The number of items in the whole file; a node may hold only some partitions."""
    warnings: tuple[str, ...]
    members: dict[str, str]
    """The address of each node of the new cluster, by name."""
    replicas: int
    old_data: tuple[str, ...]
    """The directories to which the node's previous files were moved."""
    later_access: AccessChanges | None
    """The changes in the node's old catalog, or None if they are unknown."""


def node_directory(options: Options, target: RestoreTarget) -> Path:
    """Return the data directory of the node `target`. Raise Stop on failure."""
    last, _ = _run(options, replace(target, only_locates=True), lambda _: None)
    return Path(str(last["data"]))


def restore_node(options: Options, target: RestoreTarget, show: Show) -> Restored:
    """Restore the node `target` of a multi-machine cluster. Raise Stop on failure."""
    size_bytes = options.size_bytes
    name = target.name or ""
    return _restore(
        options.with_first_revision(), target, lambda done: show(name, done, size_bytes)
    )


def restore_here(
    options: Options, data: Path, nodes: int, base_port: int | None, show: Show
) -> Restored:
    """Restore a local cluster for ``kvorum up``. Raise Stop on failure."""
    require_server()
    header = _header(options)
    manifest = ClusterOptions(
        nodes=nodes,
        base_port=base_port,
        partitions=options.partitions or header.partitions,
        replicas=options.replicas,
        consensus=header.protocol,
        write_quorum=options.write_quorum,
    ).manifest()
    options = replace(options, replicas=manifest.replicas).with_first_revision()
    check_empty(data)
    size_bytes = options.size_bytes
    token = secrets.token_hex(16)
    made: list[Path] = []
    existed = data.exists()
    with contextlib.suppress(OSError):  # the subprocess reports the problem
        make_ignored(data, 0o700)
    try:
        for number, node in enumerate(manifest.nodes):
            before = number * size_bytes
            made.append(data / node.name)
            target = RestoreTarget(
                data=str(data / node.name),
                name=node.name,
                initial_cluster=manifest.initial_cluster,
                token=token,
            )
            restored = _restore(
                options,
                target,
                lambda read_bytes, before=before, name=node.name: show(  # type: ignore[misc]
                    name, before + read_bytes, size_bytes * nodes
                ),
            )
        LocalCluster(data, manifest).record()
    except BaseException as error:
        if isinstance(error, Stop):
            # A failed subprocess leaves no directory. If the path exists, another command created
            # it.
            made.pop()
        for directory in made:
            shutil.rmtree(directory, ignore_errors=True)
        if not existed:
            remove_if_unused(data)
        raise
    names = tuple(node.name for node in manifest.nodes)
    return replace(restored, names=names, items=restored.file_items)


def check_empty(data: Path) -> None:
    if data.exists() and not is_unused(data):
        raise Stop(Exit.REFUSED, f"{data} is not empty; choose another --data")


def _header(options: Options) -> BackupHeader:
    file = options.file
    stream = options.stream
    try:
        with contextlib.nullcontext(stream) if stream else file.open("rb") as opened:
            return BackupReader(opened, input_name(file)).header
    except BackupError as error:
        raise Stop(Exit.REFUSED, str(error)) from None


def _run(
    options: Options, target: RestoreTarget, progress: Callable[[int], None]
) -> tuple[dict[str, object], str]:
    """Run ``kvorum-server restore``, and return its last line and its standard error. Raise Stop
    on failure.
    """
    file = "-" if options.stream else str(options.file.absolute())
    command = [*require_server(), "restore", encode_request(file, target, options)]
    last: dict[str, object] = {}
    with subprocess.Popen(
        command,
        stdin=options.stream or subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=server_environment(),
        start_new_session=True,
    ) as child:
        assert child.stdout is not None, "stdout is a pipe"
        assert child.stderr is not None, "stderr is a pipe"
        try:
            for line in child.stdout:
                last = json.loads(line)
                if "read_bytes" in last:
                    progress(int(str(last["read_bytes"])))
            stderr_text = child.stderr.read()
        except BaseException:
            child.terminate()
            child.communicate()
            raise
    if child.returncode != 0:
        if changes := _later_access(last):
            list_changes(changes)
        raise _stop(child.returncode, stderr_text)
    return last, stderr_text


def _later_access(fields: dict[str, object]) -> AccessChanges | None:
    changes = fields.get("later_access")
    return AccessChanges(**changes) if isinstance(changes, dict) else None


def _stop(code: int, stderr_text: str) -> Stop:
    """Convert a failure of ``kvorum-server restore``. Unexpected output is reported as a bug."""
    line = stderr_text.strip().removeprefix(SERVER_PREFIX)
    if code == USAGE_CODE:
        return Stop(Exit.USAGE, line)
    if code == REFUSED_CODE and "\n" not in line:
        return Stop(Exit.REFUSED, line)
    return Stop(Exit.BUG, f"kvorum-server restore exited with {code}: {line}")


def _restore(options: Options, target: RestoreTarget, progress: Callable[[int], None]) -> Restored:
    last, stderr_text = _run(options, target, progress)
    result = last["restored"]
    assert isinstance(result, dict), "the last line contains the result"
    revisions = {int(group): int(revision) for group, revision in result["revisions"].items()}
    items = int(result["items"])
    file_items = int(result["file_items"])
    warnings = tuple(
        line.removeprefix(SERVER_PREFIX)
        for line in stderr_text.splitlines()
        if line.startswith(SERVER_PREFIX)
    )
    warnings += partitioning_warnings(result["file_partitions"], result["partitions"])
    return Restored(
        data=Path(result["data"]),
        names=(result["name"],),
        cluster_id=result["cluster_id"],
        items=items,
        revisions=revisions,
        file_items=file_items,
        warnings=warnings,
        members=result["members"],
        replicas=result["replicas"],
        old_data=tuple(result.get("old_data", ())),
        later_access=_later_access(result),
    )
