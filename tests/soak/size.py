"""The sizes of a soak run."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Size:
    """The scale of the fleet. Each client writes once in `client_seconds`."""

    clients: int
    users: int
    client_seconds: float
    locks: int
    """The number of clients that hold a lock with the default TTL throughout the run."""
    go_watchers: int
    relayed_clients: int
    keys_per_second: int
    token_seconds: int
    settle_seconds: float
    """The pause after a restart, in which clients reconnect and the node checks every password."""

    def user(self, number: int) -> str:
        """Return the user of the client or watcher `number`."""
        return f"service{number % self.users}"


SIZES = {
    "full": Size(
        clients=1000,
        users=100,
        client_seconds=10,
        locks=200,
        go_watchers=100,
        relayed_clients=4,
        keys_per_second=1000,
        token_seconds=120,
        settle_seconds=40,
    ),
    "small": Size(
        clients=8,
        users=2,
        client_seconds=2,
        locks=4,
        go_watchers=2,
        relayed_clients=1,
        keys_per_second=100,
        token_seconds=20,
        settle_seconds=0,
    ),
}
