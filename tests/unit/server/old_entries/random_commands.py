"""Random commands that reach the small limits of a partition.

The recorded results depend on every random choice. After a change, run ``write_recorded`` again.
"""

from collections.abc import Callable
from random import Random

from kvorum_proto.command_pb2 import Compare, Item

KEYS = [b"%c%d" % (letter, digit) for letter in b"abc" for digit in range(6)]
VALUES = [b"", b"7", b"7", b"text", b"s" * 900, b"L" * 1024, b"X" * 3000]
NAMED_LEASES = [1, 2, 3]


class RandomCommands:
    """Makes the fields of valid submissions. `find` returns the current item of a key."""

    def __init__(self, random: Random, group: int, find: Callable[[bytes], Item]) -> None:
        self._random = random
        self._group = group
        self._find = find
        self._transactions: list[dict] = []
        self._sequence = 0
        self.sessions: list[int] = []
        self.index = self.stamp = self.revision = 0

    def chance(self, probability: float) -> bool:
        return self._random.random() < probability

    def any(self) -> dict:
        makers = [self._write] * 12 + [self._transaction_step] * 5 + [self._maintenance] * 3
        return self._random.choice(makers)()

    def burst(self) -> list[dict]:
        """Return writes of most keys with a few leases, and then deletes that share one budget."""
        grants = [{"lease_grant": {"lease": lease, "ttl_ms": 30}} for lease in NAMED_LEASES]
        leases = [*NAMED_LEASES, 0]
        puts = [
            {"put": {"key": key, "value": self._value(), "lease": self._random.choice(leases)}}
            for key in KEYS
            if self.chance(0.6)
        ]
        deletes = [
            {"delete_range": self._range() | {"atomic": True, "previous": self.chance(0.2)}}
            if self.chance(0.7)
            else {"lease_revoke": {"lease": self._lease()}}
            for _ in range(3)
        ]
        txn = {"txn": {"compares": self._compares(), "success": deletes}}
        return grants + puts + [txn] * self.chance(0.6)

    def taken_ids(self) -> list[dict]:
        """Return grants of ids that this entry would generate, and one grant without an id."""
        first = self.index << 10
        taken = [first + number for number in range(7) if self.chance(0.7)]
        return [{"lease_grant": {"lease": lease, "ttl_ms": 1}} for lease in [*taken, 0]]

    def _write(self) -> dict:
        random = self._random
        command = self._operation(set(), depth=0)
        command["must_yield"] = self.chance(0.03)
        if self.chance(0.25):
            command["principal"] = random.choice([1, 2])
            command["limits"] = {"leases_max": random.choice([0, 1])}
        if self.sessions and self.chance(0.4):
            self._sequence += 1
            command["session"] = random.choice(self.sessions)
            command["sequence"] = self._sequence
            command["acknowledged_below"] = max(0, self._sequence - 6)
        elif self.chance(0.3) and not any(name.startswith("lease") for name in command):
            command["request"] = {"id": b"%d" % random.randrange(20), "digest": bytes(16)}
        return command

    def _operation(self, written: set[bytes], depth: int) -> dict:
        """Return an operation that writes no key in `written`, and add its keys to that set."""
        random = self._random
        kinds = ["put"] * 12 + ["delete", "increment", "grant", "revoke", "renew"] * 2
        kinds += ["delete_range"] * 3 + ["txn"] * (7, 1, 0)[depth] + ["range"] * (8 if depth else 0)
        kind, key = random.choice(kinds), random.choice(KEYS)
        span = self._range() if kind in ("delete_range", "range") else {"key": key}
        keys = {one for one in KEYS if span["key"] <= one < span.get("range_end", b"")}
        if kind in ("put", "delete", "increment", "delete_range"):
            if written & (keys | {span["key"]}):
                return {"range": {"key": key}}
            written |= keys | {span["key"]}
        match kind:
            case "put":
                return {"put": self._put(key) | {"previous": self.chance(0.1)}}
            case "delete":
                return {"delete": span}
            case "increment":
                return {"increment": {"key": key, "by": 1, "maximum": 8}}
            case "delete_range":
                options = {"atomic": self.chance(0.6), "previous": self.chance(0.15)}
                return {"delete_range": span | options | {"id": random.randrange(3)}}
            case "range":
                return {"range": span if self.chance(0.5) else {"key": key}}
            case "txn":
                return {"txn": self._txn(written, depth + 1)}
        return self._lease_operation(kind)

    def _lease_operation(self, kind: str) -> dict:
        if kind == "grant":
            lease = self._random.choice([0, *NAMED_LEASES])
            return {"lease_grant": {"lease": lease, "ttl_ms": self._random.choice([100, 2000])}}
        if kind == "revoke":
            return {"lease_revoke": {"lease": self._lease()}}
        return {"lease_keep_alive": {"leases": [self._lease(), self._lease()]}}

    def _txn(self, written: set[bytes], depth: int) -> dict:
        success, failure = (
            [self._operation(written, depth) for _ in range(self._random.randrange(6))]
            for _ in range(2)
        )
        return {"compares": self._compares(), "success": success, "failure": failure}

    def _compares(self) -> list[dict]:
        return [
            self._range() | {"relation": Compare.LESS, "version": self._random.choice([2, 99, 99])}
            for _ in range(self._random.randrange(3))
        ]

    def _put(self, key: bytes) -> dict:
        put = {"key": key, "value": self._value()}
        if self.chance(0.25):
            return put | {"ttl_ms": self._random.choice([40, 600])}
        return put | {"lease": self._lease()} if self.chance(0.3) else put

    def _value(self) -> bytes:
        return self._random.choice(VALUES)

    def _range(self) -> dict:
        first, last = sorted(self._random.sample(KEYS, 2))
        return {"key": first, "range_end": last}

    def _lease(self) -> int:
        of_key = self._find(self._random.choice(KEYS)).lease
        return of_key or self._random.choice(NAMED_LEASES)

    def _maintenance(self) -> dict:
        random = self._random
        revision = max(1, self.revision - random.randrange(12))
        expiry = {"lease_expire": {"leases": sorted({self._lease() for _ in range(6)})}}
        if self.chance(0.02):
            return {"adopt_limits": {"limits": {"range_keys_max": 6}}}
        if self.chance(0.15):
            return {"compact": {"revision": revision, "mode": random.randrange(3)}}
        return {"session_open": {}} if self.chance(0.15) else expiry

    def _transaction_step(self) -> dict:
        random = self._random
        own, other = self._group, self._group + 1
        read, write = random.choice(KEYS), random.choice(KEYS)
        part = {
            "reads": [{"key": read, "mod_revision": self._find(read).mod_revision}],
            "writes": [{"put": self._put(write)}] * self.chance(0.6),
        }
        is_new = not self._transactions or self.chance(0.45)
        if is_new:
            deadline = max(1, self.stamp + random.randrange(-150, 200))
            primary = random.choice([own, own, other])
            number = random.randbytes(16)
            self._transactions.append({"number": number, "primary": primary, "not_after": deadline})
        named = {"transaction": random.choice(self._transactions[-1 if is_new else -6 :])}
        decision = {"commit": self.chance(0.5), "participants": [other] * self.chance(0.6)}
        decide = {"decide": named | decision | {"part": part}}
        if is_new:
            participants = [own, other] * self.chance(0.4)
            prepare = {"prepare": named | {"part": part, "participants": participants}}
            return random.choice([prepare, decide])
        finish = {"finish": named | {"committed": self.chance(0.7)}}
        settle = {"settle": named | {"participants": [other]}}
        others = [{name: named} for name in ("recover", "pre_commit", "drop")]
        forget = {"forget": {"before": self.stamp}}
        return random.choice([decide, finish, finish, finish, settle, forget, *others])
