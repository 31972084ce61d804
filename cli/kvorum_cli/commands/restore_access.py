"""Choose the users, roles and revocations for a restore from an archive."""

from dataclasses import dataclass

from kvorum import ArchiveError
from kvorum_cli.commands.access_changes import AccessChanges, access_changes, with_latest_access
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.internals.archive import Sequel
from kvorum_cli.views.output import write_note, write_stderr
from kvorum_proto.backup_pb2 import BackupUsers

CHOICES = ("latest", "restored")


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
            self._list_changes()
            problem = "access was withdrawn after the restored time"
            if not self.changes.withdrawn:
                problem = f"access may have been withdrawn later, because {self.damage}"
            raise Stop(
                Exit.REFUSED,
                f"{problem}; pass --access latest to keep the later changes of access, or "
                "--access restored to undo them, for example if an intruder made them",
            )
        return restored

    def report(self) -> None:
        if self.changes and (self.changes.withdrawn or self.changes.granted):
            self._list_changes()
            if self.choice == "latest":
                write_note("the restore keeps these changes of access")
            else:
                write_note("the restore undoes these changes of access; --access latest keeps them")
        if self.damage:
            write_note(
                f"warning: later changes of access may be missing, so check your audit log: "
                f"{self.damage}"
            )

    def json_fields(self) -> dict[str, object]:
        changes = self.changes
        return {
            "access": self.choice or "restored",
            "later_access": changes
            and {"withdrawn": changes.withdrawn, "granted": changes.granted},
        }

    def _only(self, latest: dict[str, BackupUsers], source: str) -> BackupUsers:
        """Choose among the users of clusters that have run side by side."""
        first, *others = latest.values()
        if all(users == first for users in others):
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
        found = [access_changes(restored, one, without_users=self.without_users) for one in latest]
        return AccessChanges(
            list(dict.fromkeys(line for changes in found for line in changes.withdrawn)),
            list(dict.fromkeys(line for changes in found for line in changes.granted)),
        )

    def _list_changes(self) -> None:
        assert self.changes is not None, "the changes are readable"
        for verb, lines in (
            ("withdrawn", self.changes.withdrawn),
            ("granted", self.changes.granted),
        ):
            if lines:
                write_note(f"access that was {verb} later:")
                write_stderr("".join(f"  {line}\n" for line in lines))
