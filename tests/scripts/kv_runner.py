"""Run golden scripts for one partition. Each block has commands, ``---`` and expected output.

    # A comment. Blocks are separated by empty lines.
    put greeting hello
    get greeting
    ---
    put greeting hello -> revision 2
    get greeting -> hello @2 created 2 version 1

``wait`` advances log time, and ``tick`` applies the lease expiries that are then due. ``option NAME
VALUE`` restarts the partition with that option. ``fill COUNT LEASE`` silently puts the keys z000,
z001 and so on.

Each line is one log entry, and commands separated by " ; " share an entry. A proposed command
accepts ``session=``, ``sequence=`` and ``below=``, or ``request=``. These options identify retries.
``below=N`` declares that the client no longer needs the results of sequence numbers below N.
Sessions are numbered in the order of opening.

A transaction is followed by indented ``if``, ``then`` and ``else`` lines, and can be nested. Bytes
use Python escapes. ``UPDATE_GOLDEN=1 pytest tests/scripts`` writes the actual output into the
scripts; review that diff like code.
"""

from collections.abc import Iterator
from dataclasses import replace
from hashlib import blake2b
from typing import Protocol

from kvorum_proto.command_pb2 import (
    Compact,
    Compare,
    Delete,
    DeleteRange,
    ErrorCode,
    Get,
    Increment,
    Item,
    LeaseGrant,
    LeaseInfo,
    LeaseKeepAlive,
    LeaseQuery,
    LeaseResult,
    LeaseRevoke,
    LeasesQuery,
    Operation,
    Put,
    Query,
    Range,
    Result,
    SessionClose,
    SessionOpen,
    Submission,
    Txn,
)
from kvorum_server.config.options import Config
from kvorum_server.storage.rows import Table
from tests.unit.server.kv.kv_harness import Harness

CONFIG = Config(
    range_keys_max=4,
    scan_page_keys_max=4,
    compaction_slice_rows=2,
    session_window=4,
    session_idle_ms=1000,
    sessions_max=3,
    request_id_retention_ms=1000,
    request_ids_bytes_max=90,
    transaction_depth_max=4,
    lease_ttl_ms_min=100,
    lease_ttl_ms_max=31_536_000_000,
    leases_max=6,
    lease_keys_max=9,
    lease_keep_alives_max=3,
)

RELATIONS = {
    "=": Compare.EQUAL,
    "!=": Compare.NOT_EQUAL,
    "<": Compare.LESS,
    ">": Compare.GREATER,
}


class Interpreter(Protocol):
    """An interpreter for the commands of a script."""

    def run(self, command: list[str]) -> list[str]:
        """Run `command` and return its output lines."""
        ...


def run_script(text: str, runner: Interpreter) -> str:
    """Run a script and return it with the actual output in place of the expected output."""
    blocks = []
    for block in text.strip("\n").split("\n\n"):
        commands = block.split("\n---")[0].rstrip("\n")
        output = [
            line for command in commands_of(commands.split("\n")) for line in runner.run(command)
        ]
        if all(line.startswith("#") for line in commands.split("\n")):
            blocks.append(commands)
        else:
            blocks.append("\n".join([commands, "---", *output]))
    return "\n\n".join(blocks) + "\n"


def commands_of(lines: list[str]) -> Iterator[list[str]]:
    """Yield each command with its indented lines, skipping comments."""
    command: list[str] = []
    for line in lines:
        if line.startswith("#"):
            continue
        if not line.startswith(" ") and command:
            yield command
            command = []
        command.append(line)
    if command:
        yield command


class Runner:
    """Runs script commands on one state machine and tracks its sessions."""

    def __init__(self) -> None:
        self.harness = Harness(CONFIG)
        self.sessions: list[int] = []

    def run(self, command: list[str]) -> list[str]:
        """Run `command` and return its output lines."""
        name, *words = command[0].split(" ")
        match name:
            case "get" | "range" | "lease" | "leases":
                return [f"{command[0]} -> {format_result(self.harness.read(query(name, words)))}"]
            case "restart":
                self.harness.restart()
                return ["restarted"]
            case "option":
                self.harness.config = replace(self.harness.config, **{words[0]: int(words[1])})
                self.harness.restart()
                return []
            case "fill":
                count, lease = map(int, words)
                puts = (Put(key=b"z%03d" % number, lease=lease) for number in range(count))
                self.harness.apply(*(Submission(put=put) for put in puts))
                return []
            case "wait":
                self.harness.stamp += int(words[0])
                return []
            case "clear":
                more = self.harness.machine.collect_garbage()
                self.harness.overlay.flush()
                return [f"clear -> {'more' if more else 'nothing left'}"]
            case "due":
                due = self.harness.machine.maintenance(self.harness.stamp)
                return [f"due -> {due[0].compact.revision if due else 'nothing'}"]
            case "tick":
                return [f"tick -> {self.tick()}"]
            case "status":
                status = self.harness.machine.status()
                return [
                    f"status -> applied {status.applied_index} revision {status.revision} "
                    f"compacted {status.compacted_revision} sessions {status.sessions}"
                ]
            case "rows":
                wanted = {Table[word.upper()] for word in words} or set(Table)
                return [row(*one) for one in self.harness.rows() if one[0][4] in wanted]
            case _:
                return self.apply(command)

    def tick(self) -> str:
        """Apply the lease expiry that is due, as the next entry at the same log time."""
        commands = self.harness.machine.maintenance(self.harness.stamp)
        due = next((one for one in commands if one.HasField("lease_expire")), None)
        if due is None:
            return "nothing is due"
        result = self.harness.do(due, stamp=self.harness.stamp)
        leases = " ".join(map(str, due.lease_expire.leases))
        return f"expire {leases}: {format_result(result)}"

    def apply(self, command: list[str]) -> list[str]:
        """Apply one entry and return the result of each of its commands."""
        texts = command[0].split(" ; ")
        submissions = []
        for text in texts:
            submission = self.submission(text.split(" "), command[1:])
            error = self.harness.machine.admit(submission)
            if error is not None and not submission.HasField("lease_expire"):
                return [f"{text} -> not admitted: {ErrorCode.Name(error.code)}: {error.message}"]
            submissions.append(submission)
        results = self.harness.apply(*submissions)
        for result in results:
            if result.HasField("session_open"):
                self.sessions.append(result.session_open.session)
        lines = []
        for text, result in zip(texts, results, strict=True):
            lines.append(f"{text} -> {format_result(result)}")
            lines += nested(result, "  ")
        return lines

    def submission(self, words: list[str], lines: list[str]) -> Submission:
        """Parse a script command into a `Submission`, the message that a log entry stores."""
        options = dict(word.split("=", 1) for word in words[1:] if is_option(word))
        submission = Submission()
        if "request" in options:
            submission.request.id = raw(options["request"])
            command = " ".join(word for word in words if not word.startswith("request="))
            submission.request.digest = blake2b(command.encode(), digest_size=16).digest()
        if "session" in options:
            number = int(options["session"])
            known = 0 < number <= len(self.sessions)
            submission.session = self.sessions[number - 1] if known else number
            submission.sequence = int(options["sequence"])
            submission.acknowledged_below = int(options.get("below", 0))
        match words[0]:
            case "open":
                submission.session_open.CopyFrom(SessionOpen())
            case "close":
                submission.session_close.CopyFrom(
                    SessionClose(session=self.sessions[int(words[1]) - 1])
                )
            case "compact":
                submission.compact.CopyFrom(Compact(revision=int(words[1])))
            case "expire":
                submission.lease_expire.leases.extend(map(int, words[1:]))
            case "txn":
                submission.txn.CopyFrom(transaction(lines))
            case _:
                one = operation(words, [])
                arm = one.WhichOneof("operation")
                assert arm is not None, words
                getattr(submission, arm).CopyFrom(getattr(one, arm))
        return submission


# --- Parsing scripts ---


def is_option(word: str) -> bool:
    """Return whether `word` has the form name=value, which script keys and values never do."""
    name, equals, _ = word.partition("=")
    return bool(equals) and name.isidentifier()


def raw(word: str) -> bytes:
    """Decode `word` to bytes. A dash means empty bytes."""
    if word == "-":
        return b""
    return word.encode().decode("unicode_escape").encode("latin-1")


def transaction(lines: list[str]) -> Txn:
    """Parse a transaction from its indented lines."""
    txn = Txn()
    depth = len(lines[0]) - len(lines[0].lstrip()) if lines else 0
    position = 0
    while position < len(lines):
        inner = position + 1
        while inner < len(lines) and lines[inner].startswith(" " * (depth + 1)):
            inner += 1
        word, *words = lines[position].split()
        if word == "if":
            txn.compares.append(compare(words))
        elif word == "then":
            txn.success.append(operation(words, lines[position + 1 : inner]))
        else:
            assert word == "else", lines[position]
            txn.failure.append(operation(words, lines[position + 1 : inner]))
        position = inner
    return txn


def compare(words: list[str]) -> Compare:
    """Parse ``target key [..end] relation value``."""
    target, key, *rest = words
    found = Compare(key=raw(key))
    if rest[0].startswith(".."):
        found.range_end = raw(rest.pop(0)[2:])
    found.relation = RELATIONS[rest[0]]
    if target == "value":
        found.value = raw(rest[1])
    else:
        setattr(found, target, int(rest[1]))
    return found


def operation(words: list[str], lines: list[str]) -> Operation:
    """Parse an operation and the options that follow it."""
    name, *rest = words
    options = dict(word.split("=", 1) for word in rest if is_option(word))
    plain = [word for word in rest if not is_option(word)]
    match name:
        case "put":
            key, value, *flags = plain
            put = Put(key=raw(key), value=raw(value))
            put.lease, put.ttl_ms = int(options.get("lease", 0)), int(options.get("ttl", 0))
            set_flags(put, flags)
            return Operation(put=put)
        case "delete":
            return Operation(delete=Delete(key=raw(plain[0]), previous="previous" in plain))
        case "delete_range":
            delete = DeleteRange(key=raw(plain[0]), range_end=raw(plain[1]))
            set_flags(delete, plain[2:])
            return Operation(delete_range=delete)
        case "increment":
            increment = Increment(key=raw(plain[0]), by=int(plain[1]))
            for bound in ("minimum", "maximum"):
                if bound in options:
                    setattr(increment, bound, int(options[bound]))
            return Operation(increment=increment)
        case "grant":
            return Operation(lease_grant=LeaseGrant(lease=int(rest[0]), ttl_ms=int(rest[1])))
        case "revoke":
            return Operation(lease_revoke=LeaseRevoke(lease=int(rest[0])))
        case "keep_alive":
            return Operation(lease_keep_alive=LeaseKeepAlive(leases=map(int, rest)))
        case "range":
            return Operation(range=query("range", rest).range)
        case "txn":
            return Operation(txn=transaction(lines))
        case _:
            raise ValueError(f"no such command: {name}")


def set_flags(message: Put | DeleteRange | Range, flags: list[str]) -> None:
    """Set each field named in `flags` to True."""
    for flag in flags:
        setattr(message, flag, True)


def query(name: str, words: list[str]) -> Query:
    """Parse a query in one of these forms:

    * ``get key [at=]``
    * ``range key end [limit=] [at=] [flags]``
    * ``lease id [limit=] [key=]``
    * ``leases [after=] [limit=]``
    """
    options = dict(word.split("=", 1) for word in words if is_option(word))
    plain = [word for word in words if not is_option(word)]
    revision, limit = int(options.get("at", 0)), int(options.get("limit", 0))
    if name == "get":
        return Query(get=Get(key=raw(plain[0]), revision=revision))
    if name == "lease":
        first = raw(options.get("key", "-"))
        return Query(lease=LeaseQuery(lease=int(plain[0]), limit=limit, key=first))
    if name == "leases":
        return Query(leases=LeasesQuery(after=int(options.get("after", 0)), limit=limit))
    found = Range(key=raw(plain[0]), range_end=raw(plain[1]), revision=revision, limit=limit)
    set_flags(found, plain[2:])
    return Query(range=found)


# --- Formatting results ---


def text(value: bytes) -> str:
    """Format bytes with Python escapes and no quotes. Empty bytes become a dash."""
    return repr(value)[2:-1] or "-"


def item(found: Item) -> str:
    """Format the value, revisions, version and lease of a stored key for the script's output."""
    return (
        f"{text(found.value)} @{found.mod_revision} created {found.create_revision} "
        f"version {found.version}{f' lease {found.lease}' if found.lease else ''}"
    )


def lease(found: LeaseInfo) -> str:
    """Format a lease."""
    kind = "private " if found.private else ""
    state = ", ending" if found.ending else ""
    return (
        f"{kind}{found.lease}: {found.remaining_ms} of {found.ttl_ms} ms, {found.keys} keys{state}"
    )


def format_result(result: Result) -> str:
    """Format a result as one line."""
    match result.WhichOneof("result"):
        case "error":
            return f"{ErrorCode.Name(result.error.code)}: {result.error.message}"
        case "get":
            return item(result.get.item) if result.get.HasField("item") else "not found"
        case "range":
            page = result.range
            items = [f"{text(one.key)}={item(one)}" for one in page.items]
            continuation = f"; continues at {text(page.next_key)}" if page.next_key else ""
            return (
                f"{page.count} at revision {page.revision}: {', '.join(items) or '-'}{continuation}"
            )
        case "put":
            previous = result.put.previous
            suffix = f", was {item(previous)}" if result.put.HasField("previous") else ""
            key = f"{text(result.put.key)} at " if result.put.key else ""
            return f"{key}revision {result.put.revision}{suffix}"
        case "delete":
            suffix = item(result.delete.previous) if result.delete.HasField("previous") else ""
            done = "deleted" if result.delete.deleted else "nothing there"
            return f"revision {result.delete.revision}, {done}{', was ' + suffix if suffix else ''}"
        case "delete_range":
            answer = result.delete_range
            continuation = f"; continues at {text(answer.next_key)}" if answer.next_key else ""
            suffix = "".join(f", {text(one.key)} was {item(one)}" for one in answer.previous)
            return f"revision {answer.revision}, {answer.deleted} deleted{suffix}{continuation}"
        case "increment":
            return f"revision {result.increment.revision}, {result.increment.value}"
        case "txn":
            branch = "then" if result.txn.succeeded else "else"
            return f"revision {result.txn.revision}, {branch}"
        case "compact":
            return f"revision {result.compact.revision}, compacted"
        case "done":
            return "done"
        case "session_open":
            return f"session, idle {result.session_open.idle_ms} ms"
        case "lease_grant":
            return f"lease {result.lease_grant.lease} for {result.lease_grant.ttl_ms} ms"
        case "lease_revoke":
            ended = "ending" if result.lease_revoke.ending else "ended"
            return (
                f"revision {result.lease_revoke.revision}, {result.lease_revoke.deleted} deleted, "
                f"{ended}"
            )
        case "lease_keep_alive":
            return " ".join(map(str, result.lease_keep_alive.ttl_ms))
        case "lease":
            return format_lease_result(result.lease)
        case "leases":
            more = "; more" if result.leases.more else ""
            return f"{'; '.join(map(lease, result.leases.leases)) or '-'}{more}"
        case other:
            return str(other)


def format_lease_result(answer: LeaseResult) -> str:
    """Format a lease and one page of its keys."""
    if not answer.HasField("lease"):
        return "not found"
    keys = f": {' '.join(map(text, answer.keys))}" if answer.keys else ""
    continuation = f"; continues at {text(answer.next_key)}" if answer.next_key else ""
    return f"{lease(answer.lease)}{keys}{continuation}"


def nested(result: Result, indent: str) -> list[str]:
    """Format the results inside a transaction as indented lines."""
    lines = []
    for one in result.txn.results:
        lines.append(f"{indent}{format_result(one)}")
        lines += nested(one, indent + "  ")
    return lines


def row(key: bytes, value: bytes) -> str:
    """Format one key-value pair of the storage engine as ``table key -> value``."""
    # The first four bytes identify the replica, and are not shown.
    return f"{Table(key[4]).name.lower()} {text(key[5:])} -> {text(value)}"
