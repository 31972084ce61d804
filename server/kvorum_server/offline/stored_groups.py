"""Finds the groups in the databases of a node whose log cannot be trusted to name them.

Only the log records which space belongs to which group. The rows imply it too: the catalog has
members, and a key hashes to its partition.
"""

from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from kvorum_proto.command_pb2 import MemberInfo, Placement
from kvorum_proto.peer_pb2 import Bootstrap, InitialMember
from kvorum_proto.wire.tokens import partition_of
from kvorum_server.cluster_limits import limits_of
from kvorum_server.config.options import Config
from kvorum_server.offline.log_remains import LogRemains
from kvorum_server.storage.data_directory import (
    ENGINE_FILE,
    STATE_DIRECTORY,
    lost_spaces,
    state_quarantines,
)
from kvorum_server.storage.engine import Engine
from kvorum_server.storage.errors import EngineDamage
from kvorum_server.storage.lost_state import stored_meta
from kvorum_server.storage.rows import (
    PREFIX_BYTES,
    MetaRow,
    Table,
    table_end,
    table_prefix,
    unescape,
)
from kvorum_server.storage.state_files import mirrored_with_repairs
from kvorum_server.types import CATALOG_GROUP, GroupId

UNKNOWN_CLUSTER_ID = bytes(16)
"""Replaces the id of a cluster whose bootstrap record is lost."""


@dataclass(slots=True)
class StoredGroups:
    """The usable states in one database."""

    bootstrap: Bootstrap | None
    """The log's record, or else one that is derived from the catalog."""
    spaces: dict[GroupId, int] = field(default_factory=dict)
    metas: dict[GroupId, MetaRow] = field(default_factory=dict)


def stored_groups(data: Path, remains: LogRemains) -> StoredGroups:
    """Return the groups of the most advanced database in `data`, which may be a quarantined one."""
    bootstrap = None if remains.bootstrap is None else Bootstrap.FromString(remains.bootstrap)
    logged = {replica.space: group for group, replica in remains.replicas.items()}
    lost_now = {replica.space for replica in remains.replicas.values() if replica.state_lost}
    found = []
    for directory in (data / STATE_DIRECTORY, *state_quarantines(data)):
        if not (directory / ENGINE_FILE).exists():
            continue
        lost = lost_now if directory.name == STATE_DIRECTORY else lost_spaces(directory)
        with suppress(EngineDamage), mirrored_with_repairs(directory, is_salvage=True) as engine:
            found.append(_groups_in(engine, bootstrap, logged, lost))
    return max(
        found,
        key=lambda groups: sum(meta.index for meta in groups.metas.values()),
        default=StoredGroups(bootstrap),
    )


def _groups_in(
    engine: Engine,
    bootstrap: Bootstrap | None,
    logged: Mapping[int, GroupId],
    lost: Collection[int],
) -> StoredGroups:
    """`logged` has the group of each space that the log names."""
    spaces = set(logged)
    with suppress(EngineDamage):
        spaces.update(engine.spaces())
    metas = {
        space: meta
        for space in spaces.difference(lost)
        if (meta := stored_meta(engine, space)) and meta.index
    }
    # A snapshot or its predecessor may have left a second state of a group. The later one wins.
    ordered = sorted(metas, key=lambda space: metas[space].index)
    catalogs = [space for space in ordered if _first_row_key(engine, space, Table.MEMBER)]
    if bootstrap is None and catalogs:
        bootstrap = _derived_bootstrap(engine, catalogs[-1])
    groups = StoredGroups(bootstrap)
    if bootstrap is None:
        return groups
    for space in ordered:
        group: GroupId | None = logged.get(space)
        if space in catalogs:
            group = CATALOG_GROUP
        elif row_key := _first_row_key(engine, space, Table.CURRENT):
            group = 1 + partition_of(unescape(row_key[PREFIX_BYTES:]), bootstrap.partitions)
        if group is not None:
            groups.spaces[group], groups.metas[group] = space, metas[space]
    return groups


def _first_row_key(engine: Engine, space: int, table: Table) -> bytes:
    """Return the first row key of `table`, or b"" if the table is empty or unreadable."""
    with suppress(EngineDamage):
        for key, _ in engine.scan(table_prefix(space, table), table_end(space, table)):
            return key
    return b""


def _derived_bootstrap(engine: Engine, space: int) -> Bootstrap:
    """Return a record with the members and partitions of the catalog in `space`, and defaults."""

    def rows(table: Table) -> list[bytes]:
        return [row for _, row in engine.scan(table_prefix(space, table), table_end(space, table))]

    members = sorted(
        map(MemberInfo.FromString, rows(Table.MEMBER)), key=lambda one: one.ring_number
    )
    _catalog, *partitions = map(Placement.FromString, rows(Table.PLACEMENT))
    replicas = max(sum(seat.voter for seat in placement.seats) for placement in partitions)
    return Bootstrap(
        cluster_id=UNKNOWN_CLUSTER_ID,
        members=[
            InitialMember(
                identity=one.identity,
                name=one.name,
                address=one.address,
                zone=one.zone,
                weight=one.weight,
            )
            for one in members
        ],
        partitions=len(partitions),
        replicas=replicas,
        protocol=Config().protocol,
        settings=limits_of(Config()),
    )
