"""A catalog whose level is below ``OLDEST_LEVEL``, and the commands that raise it.

Unlike a partition, the catalog applies an entry at the level in its own rows, which a command can
raise in the middle of an entry. Every override therefore checks the level.
"""

from dataclasses import replace

from kvorum_proto.command_pb2 import (
    BUSY,
    INVALID_REQUEST,
    MALFORMED,
    Error,
    ErrorCode,
    ExpectedMember,
    MemberInfo,
    RaiseLevel,
    RecordArchive,
    SetMember,
    Submission,
)
from kvorum_proto.levels import OLDEST_LEVEL
from kvorum_proto.peer_pb2 import Bootstrap
from kvorum_server.placement.catalog import USER_COMMANDS, CatalogMachine, stored_level
from kvorum_server.placement.roster import Roster
from kvorum_server.state_machine import CatalogRejection
from kvorum_server.storage.overlay import Overlay
from kvorum_server.types import NodeId

INITIAL_LEVEL = 1
EXPECTED_FIRST_LEVEL = 2
USERS_LEVEL = 4
BOOTSTRAP_LEVEL = 5
MONOTONIC_VERSIONS_LEVEL = 5
REPLICAS_LEVEL = 6
REMOVED_NAMES_LEVEL = 7
ARCHIVE_DETAILS_LEVEL = 8
ROSTER_LEVEL = 8
COLON_NAMES_LEVEL = 9
LEAVING_UPDATES_LEVEL = 9

GATES: dict[str | None, tuple[int, ErrorCode]] = {
    **dict.fromkeys(USER_COMMANDS, (USERS_LEVEL, INVALID_REQUEST)),
    "record_backup": (5, MALFORMED),
    "renew_tokens": (6, MALFORMED),
    "raise_limits": (7, INVALID_REQUEST),
    "record_archive": (7, INVALID_REQUEST),
}
"""The level that a command needs, and its error code at a lower level."""

UNTIL_RAISED = (
    "is unavailable until the cluster has raised its feature level after an upgrade; wait until "
    "'kvorum member list' shows no leaving member"
)

RAISING = Error(
    code=BUSY,
    message="the cluster is raising its feature level after an upgrade; try again shortly",
    retry_after_ms=50,
)


def catalog_class(space: int, overlay: Overlay, bootstrap: Bootstrap) -> type[CatalogMachine]:
    """Return the class that loads the catalog in `space`, or creates it from `bootstrap`."""
    level = stored_level(space, overlay) or bootstrap.level
    return OldCatalog if level < OLDEST_LEVEL else CatalogMachine


class OldCatalog(CatalogMachine):
    """Behaves like its base class once the level has reached ``OLDEST_LEVEL``."""

    def _first_level(self) -> int:
        if self._bootstrap.level >= BOOTSTRAP_LEVEL:
            return self._bootstrap.level
        # Releases before 0.3 ignored the record's level, and raised the level through the log.
        return USERS_LEVEL if self._bootstrap.HasField("users") else INITIAL_LEVEL

    # --- Raising the level ---

    def admit(self, submission: Submission) -> Error | None:
        # A command that is appended before the raise would be applied with the old rules.
        return RAISING if self._next_raising_step() is not None else super().admit(submission)

    def maintenance(self, log_time: int) -> list[Submission]:
        step = self._next_raising_step()
        return super().maintenance(log_time) if step is None else [step]

    def _next_raising_step(self) -> Submission | None:
        """Return the next command that brings the catalog to ``OLDEST_LEVEL``, if there is one.

        A raise requires that every member has reported support for the level, but a member that is
        down cannot report. The leader reports for it, which is safe because the member can connect
        again only with a release that supports the level.
        """
        if self.level >= OLDEST_LEVEL:
            return None
        outdated = [member for member in self.members() if member.supported_level < OLDEST_LEVEL]
        if not outdated:
            return Submission(raise_level=RaiseLevel(level=OLDEST_LEVEL))
        # No command can update a leaving member whose replacement has taken its name. The raise
        # waits until that member is gone.
        if any(self.roster.named(member.name) is not member for member in outdated):
            return None
        member = outdated[0]
        described = SetMember(
            identity=member.identity,
            name=member.name,
            address=member.address,
            supported_level=OLDEST_LEVEL,
            zone=member.zone,
            weight=member.weight,
        )
        return Submission(set_member=described)

    # --- The old rules ---

    def _execute(self, submission: Submission, index: int, log_time: int) -> Error | None:
        kind = submission.WhichOneof("command")
        needed, code = GATES.get(kind, (INITIAL_LEVEL, MALFORMED))
        if self.level < needed and not submission.session:
            return Error(code=code, message=f"{kind} {UNTIL_RAISED}")
        return super()._execute(submission, index, log_time)

    def _record_archive(self, command: RecordArchive, log_time: int) -> Error | None:
        if self.level < ARCHIVE_DETAILS_LEVEL:  # all archives share one report, with only the lag
            command = RecordArchive(
                time_us=command.time_us, interval_seconds=command.interval_seconds
            )
        return super()._record_archive(command, log_time)

    def _change_accounts(self, submission: Submission, index: int) -> None:
        new_name = submission.add_user.name or submission.add_role.name
        if ":" in new_name and self.level < COLON_NAMES_LEVEL:
            raise CatalogRejection(f"a name with a colon {UNTIL_RAISED}")
        super()._change_accounts(submission, index)
        # The command has just created the messages that are modified here.
        if submission.HasField("set_password") and self.level < MONOTONIC_VERSIONS_LEVEL:
            self.accounts.users[submission.set_password.name].password_version = index
        if self.level < REMOVED_NAMES_LEVEL:
            self.accounts.state.ClearField("removed_users")

    def _change(self, submission: Submission, index: int) -> None:
        roster = self.roster
        if self.level >= ROSTER_LEVEL:
            super()._change(submission, index)
        elif submission.HasField("promote_member"):
            # A promotion neither counts nor changes the nodes that have not joined yet.
            replace(roster, expected={}).promote(submission.promote_member.name, index)
        elif submission.HasField("remove_member"):
            self._old_roster().remove(submission.remove_member.name, index)
        elif submission.HasField("join_member"):
            self._check_supports_level(
                submission.join_member.name, submission.join_member.supported_level
            )
            self._old_roster().join(submission.join_member, index)
        else:
            super()._change(submission, index)

    def _may_share_name(self, member: MemberInfo, described: SetMember) -> bool:
        return self.level >= LEAVING_UPDATES_LEVEL and super()._may_share_name(member, described)

    def _old_roster(self) -> OldRoster:
        """Return a roster that changes the tables of ``roster`` in place."""
        roster = self.roster
        return OldRoster(
            members=roster.members,
            expected=roster.expected,
            removed=roster.removed,
            placements=roster.placements,
            reports=roster.reports,
            level=self.level,
        )

    def _fill_catalog(self, index: int) -> None:
        if self.level >= REPLICAS_LEVEL:
            super()._fill_catalog(index)


class OldRoster(Roster):
    """The rules for joining and removing members below ``ROSTER_LEVEL``."""

    def remove(self, name: str, version: int) -> None:
        member = self.named(name)
        if member is None or self.level >= EXPECTED_FIRST_LEVEL:
            super().remove(name, version)
        elif not member.leaving_since:
            # The member is removed together with a pending replacement of the same name.
            self._start_removal(member, version)
            self.expected.pop(name, None)

    def successor(self, identity: NodeId) -> MemberInfo | None:
        return super().successor(identity) if self.level >= REPLICAS_LEVEL else None

    def _make_additional(self, expected: ExpectedMember) -> None:
        expected.replaces = 0  # the node stays a voter, even if that exceeds the limit
