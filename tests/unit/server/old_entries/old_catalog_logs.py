"""Seeded random logs of old catalogs, and digests of their results and rows.

Earlier releases have recorded the digests (see ``write_recorded``), so this
module imports nothing that they lack.
"""

import hashlib
from collections.abc import Callable
from pathlib import Path
from random import Random

from kvorum_proto import command_pb2 as wire
from kvorum_proto.backup_pb2 import BackupUsers
from kvorum_proto.peer_pb2 import Bootstrap, InitialMember
from kvorum_server.placement.catalog import CatalogMachine, Config  # 0.8.0 defines Config elsewhere
from kvorum_server.storage.overlay import Overlay
from kvorum_server.types import Entry, EntryKind
from tests.kit.memory_engine import MemoryEngine

RECORDED = Path(__file__).with_name("recorded_catalogs.json")
SEEDS = {8: 400, 9: 80}
"""The number of logs, by the highest level that they reach."""
ENTRIES = 100
SPACE = 1
USERS = ("ann", "bob", "cat", "a:b")


def random_bootstrap(random: Random, highest: int) -> Bootstrap:
    nodes = random.choice((1, 3, 5, 6, 7, 7, 8))
    bootstrap = Bootstrap(
        members=[
            InitialMember(identity=n, name=f"n{n}", address=f"n{n}:1", zone=random.choice("ab"))
            for n in range(1, nodes + 1)
        ],
        partitions=random.choice((1, 1, 1, 3)),
        replicas=min(nodes, random.choice((3, 7))),
        level=random.randint(0 if highest == 8 else 8, highest),
    )
    if random.random() < 0.3:  # a restored cluster
        user = wire.User(name="ann", number=1, password_version=random.randint(1, 2 * ENTRIES))
        bootstrap.users.CopyFrom(BackupUsers(users=[user], last_number=1))
    return bootstrap


def member_commands(random: Random, catalog: CatalogMachine, highest: int) -> list[wire.Submission]:
    roster = catalog.roster
    member = random.choice(catalog.members())
    learners = [one for one in catalog.members() if one.learner]
    new = f"x{random.randrange(8)}"
    expected = random.choice(sorted(roster.expected) or [new])
    replaced = random.choice([member, *learners]).name
    join = wire.JoinMember(
        identity=random.randrange(100, 1 << 32),
        name=expected,
        supported_level=random.choice((catalog.level - 1, catalog.level, highest)),
    )
    name = random.choice((replaced, new))
    commands = [
        {"add_member": {"name": new, "address": new, "learner": random.random() < 0.6}},
        {"replace_member": {"name": replaced, "new_name": name, "address": name}},
        {"join_member": join},
        {"promote_member": {"name": random.choice(learners or [member]).name}},
        {"remove_member": {"name": random.choice((member.name, expected, new))}},
        {"drain_member": {"name": member.name, "undo": random.random() < 0.5}},
        {"set_replicas": {"replicas": random.choice((3, 5, 7))}},
    ]
    (command,) = random.choices(commands, weights=(4, 4, 5, 2, 2, 1, 1))
    return [wire.Submission(**command)]


def placement_commands(
    random: Random, catalog: CatalogMachine, highest: int
) -> list[wire.Submission]:
    placement = catalog.placement(random.choice(sorted(catalog.roster.placements)))
    if catalog.roster.is_spread and random.random() < 0.3:
        seats = [wire.Seat(identity=one.identity, voter=True) for one in catalog.roster.eligible()]
        place = wire.PlaceGroup(group=placement.group, version=placement.version, seats=seats[:3])
        return [wire.Submission(place_group=place)]
    if random.random() < 0.01:
        groups = sorted(catalog.roster.placements)
        recover = wire.RecoverCluster(survivor=catalog.members()[0], groups=groups)
        return [wire.Submission(recover_cluster=recover)]
    report = wire.GroupReport(
        group=placement.group,
        index=catalog.status().applied_index,
        version=placement.version,
        voters=[seat.identity for seat in placement.seats if seat.voter],
        learners=[seat.identity for seat in placement.seats if not seat.voter],
    )
    return [wire.Submission(report_group={"report": report})]


def level_commands(random: Random, catalog: CatalogMachine, highest: int) -> list[wire.Submission]:
    level = min(highest, catalog.level + random.choice((-1, 1, 1, 2, 7)))
    described = [
        wire.SetMember(
            identity=one.identity, name=one.name, address=one.address, supported_level=level
        )
        for one in catalog.members()
        if random.random() < 0.95
    ]
    commands = [wire.Submission(set_member=one) for one in described]
    return [*commands, wire.Submission(raise_level={"level": level})]


def user_commands(random: Random, catalog: CatalogMachine, highest: int) -> list[wire.Submission]:
    user = random.choice(USERS)
    commands = [
        {"add_user": {"name": user}},
        {"set_password": {"name": user}},
        {"remove_user": {"name": user, "keep_leases": random.random() < 0.5}},
        {"add_role": {"name": user}},
        {"change_role": {"name": user, "users_added": [user], "capabilities_granted": ["users"]}},
        {"set_auth": {"enabled": random.random() < 0.5}},
        {"revoke_certificate": {"serial": "0a", "undo": random.random() < 0.5}},
        {"rotate_token_key": {}},
        {"set_token_key": {"key": random.randbytes(32)}},
    ]
    return [wire.Submission(**command) for command in random.sample(commands, 2)]


def other_commands(random: Random, catalog: CatalogMachine, highest: int) -> list[wire.Submission]:
    now = catalog.status().log_time
    archive = wire.RecordArchive(
        time_us=random.choice((0, now, now)),
        interval_seconds=random.choice((0, 1, 1, 1)),
        location=random.choice(("", "a", "b")),
        keep_us=now,
        damage=random.choice(("", "corrupt", "x" * 20_000)),
        damage_us=now,
    )
    commands = [
        {"record_archive": archive},
        {"record_backup": {"group": 1, "at": now}},
        {"renew_tokens": {"renewals": [{"claims": random.randbytes(1), "end": now + 90_000}]}},
        {"raise_limits": {"limits": {"leases_max": 100_000 + now}}},
        {"put": {"key": b"k"}},
    ]
    session = random.choice((0, 0, 0, 1))
    return [wire.Submission(session=session, **random.choice(commands))]


KINDS = (member_commands, placement_commands, user_commands, other_commands, level_commands)
WEIGHTS = (50, 10, 20, 15, 2)


def digest_of(
    seed: int,
    highest: int,
    class_of: Callable[[int, Overlay, Bootstrap], type[CatalogMachine]],
    restart_every: int = ENTRIES,
) -> str:
    """Apply the log of `seed`, and digest each entry's results and rows, without error texts."""
    random = Random(seed)
    bootstrap = random_bootstrap(random, highest)
    engine = MemoryEngine()
    overlay = Overlay(engine)
    digest = hashlib.blake2b(digest_size=8)
    for index in range(1, ENTRIES + 1):
        if (index - 1) % restart_every == 0:
            catalog = class_of(SPACE, overlay, bootstrap)(
                space=SPACE, overlay=overlay, config=Config(), bootstrap=bootstrap
            )
        (kind,) = random.choices(KINDS, WEIGHTS)
        payload = wire.CommandBatch(submissions=kind(random, catalog, highest)).SerializeToString()
        entry = Entry(index, 1, EntryKind.COMMANDS, index * 7000, catalog.level, payload)
        codes = [wire.Result.FromString(result).error.code for result in catalog.apply(entry)]
        overlay.flush()
        rows = list(engine.scan(b"", b"\xff"))
        digest.update(repr((codes, rows)).encode())
    return digest.hexdigest()


def digests_of_release(highest: int) -> list[str]:
    """Return the digests of a release whose highest level is `highest`."""
    return [digest_of(seed, highest, lambda *_: CatalogMachine) for seed in range(SEEDS[highest])]
