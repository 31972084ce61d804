"""An index of sessions or leases by the user that owns them."""

from collections.abc import Iterable, Iterator


class Owners:
    """The ids of each user's sessions or leases. Those without an owner (user 0) are omitted.

    >>> owners = Owners()
    >>> owners.move(7, 0, 1); owners.move(8, 0, 1); owners.move(8, 1, 2)
    >>> owners.count(1), list(owners.owned_by([2, 3]))
    (1, [(2, 8)])
    """

    __slots__ = ("by_user",)

    def __init__(self) -> None:
        self.by_user: dict[int, set[int]] = {}

    def move(self, identity: int, source: int, target: int) -> None:
        if source == target:
            return
        if source:
            owned = self.by_user[source]
            owned.remove(identity)
            if not owned:
                del self.by_user[source]
        if target:
            self.by_user.setdefault(target, set()).add(identity)

    def count(self, user: int) -> int:
        return len(self.by_user.get(user, ()))

    def owned_by(self, users: Iterable[int]) -> Iterator[tuple[int, int]]:
        for user in users:
            for identity in self.by_user.get(user, ()):
                yield user, identity
