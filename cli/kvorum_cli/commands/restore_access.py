"""Choose the users, roles and revocations for a restore, and report their later changes.

This module handles the changes in an archive. ``kvorum-server restore`` then handles those in the
node's old catalog.
"""

from dataclasses import dataclass

from kvorum import ArchiveError
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.internals.archive import Sequel
from kvorum_cli.views.output import write_note, write_stderr
from kvorum_proto.backup_pb2 import BackupUsers
from kvorum_proto.credentials.access_changes import (
    AccessChanges,
    access_changes,
    with_latest_access,
    withdrawal_rejection,
)


@dataclass(slots=True)
class AccessChoice:
    """The option ``--access`` for the archive at `location`."""

    location: str
    choice: str | None
    without_users: bool
    changes: AccessChanges | None = None
    """The later changes that `users` has found, or None if they are unreadable."""
    damage: str = ""
    """Why `changes` may be incomplete."""

    def users(self, sequel: Sequel, restored: BackupUsers, saved: BackupUsers) -> BackupUsers:
        """Return the new cluster's users. Raise Stop if the operator must choose them.

        See `with_latest_access` for `saved`.
        """
        try:
            latest = sequel.latest_users()
        except ArchiveError as error:
            if self.choice != "restored":
                raise Stop(
                    Exit.REFUSED,
                    f"the later changes of access are unreadable: {error}; pass --access restored, "
                    "and repeat them from your audit log",
                ) from None
            self.damage = str(error)
            return restored
        self.damage = " and ".join(sequel.unreadable_parts())
        if self.choice == "latest":
            chosen = self._only(latest, sequel.source.index.archive.cluster)
            self.changes = self._compare(restored, [chosen])
            return with_latest_access(restored, saved, chosen)
        self.changes = self._compare(restored, list(latest.values()))
        if self.choice is None and (self.changes.withdrawn or self.damage):
            list_changes(self.changes)
            problem = "access was withdrawn after the restored time"
            if not self.changes.withdrawn:
                problem = f"access may have been withdrawn later, because {self.damage}"
            raise Stop(Exit.REFUSED, withdrawal_rejection(problem))
        return restored

    def report(self) -> None:
        report_changes(self.changes, self.choice)
        if self.damage:
            write_note(
                f"warning: later changes of access may be missing, so check your audit log: "
                f"{self.damage}"
            )

    def _only(self, latest: dict[str, BackupUsers], source: str) -> BackupUsers:
        """Choose among the users of clusters that have run side by side."""
        first, *others = latest.values()
        if all(self._compare(first, [users]) == AccessChanges() for users in others):
            return first
        for location, users in latest.items():
            if source in self.location and location.endswith(source):
                return users
        raise Stop(
            Exit.USAGE,
            f"the latest access is ambiguous, because {' and '.join(latest)} have run side by "
            "side; give one of them as the archive, or pass --access restored",
        )

    def _compare(self, restored: BackupUsers, latest: list[BackupUsers]) -> AccessChanges:
        return combined(
            [access_changes(restored, one, without_users=self.without_users) for one in latest]
        )


def combined(found: list[AccessChanges]) -> AccessChanges:
    return AccessChanges(
        list(dict.fromkeys(line for changes in found for line in changes.withdrawn)),
        list(dict.fromkeys(line for changes in found for line in changes.granted)),
    )


def report_changes(changes: AccessChanges | None, choice: str | None) -> None:
    if changes and (changes.withdrawn or changes.granted):
        list_changes(changes)
        if choice == "latest":
            write_note("the restore keeps these changes of access")
        else:
            write_note("the restore undoes these changes of access; --access latest keeps them")


def list_changes(changes: AccessChanges) -> None:
    for verb, lines in (("withdrawn", changes.withdrawn), ("granted", changes.granted)):
        if lines:
            write_note(f"access that was {verb} later:")
            write_stderr("".join(f"  {line}\n" for line in lines))
