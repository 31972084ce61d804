"""``kvorum transactions``: inspect transactions whose clients are slow or have crashed.

These commands show which transaction blocks others and for how long. No operator action is needed:
the cluster finishes every transaction once its client decides or its timeout expires.

There is deliberately no command to force an outcome, because the client may already have received a
commit confirmation. ``resolve`` queries the transaction's primary.
"""

from collections.abc import Sequence
from dataclasses import asdict

import click

from kvorum import AsyncClient, TransactionInfo
from kvorum_cli.calls import call
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.settings import Command, CommandGroup, settings, show_help_without_subcommand
from kvorum_cli.views.output import write_json, write_line
from kvorum_cli.views.table import console, print_renderables, table_of

SHOWN_ID_LENGTH = 12


@click.group(cls=CommandGroup)
@click.pass_context
def transactions(context: click.Context) -> None:
    show_help_without_subcommand(context)


@transactions.command(
    "list",
    cls=Command,
    examples="""
    kvorum transactions list
    kvorum transactions list --output json
    """,
)
def list_transactions() -> None:
    """List unfinished transactions, oldest first.

    In a healthy cluster, they are rarely older than a few milliseconds.
    """
    found = call(lambda client: client.transactions())
    if settings().json:
        write_json({"transactions": [asdict(info) for info in found]})
        return
    table = table_of("ID", "STATE", ">AGE", ">LOCKS", "GROUPS", "NEXT")
    for info in found:
        table.add_row(*transaction_row(info))
    print_renderables(console(settings().color), table)


def transaction_row(info: TransactionInfo) -> tuple[str, ...]:
    groups = " ".join(map(str, info.groups))
    shown = info.id[:SHOWN_ID_LENGTH]
    return shown, info.outcome, f"{info.age:.1f} s", str(info.locks), groups, next_step(info)


def next_step(info: TransactionInfo) -> str:
    """Describe what happens next, such as "group 2 will write and unlock"."""
    noun = "groups" if len(info.groups) > 1 else "group"
    groups = f"{noun} {' and '.join(map(str, info.groups))}"
    match info.outcome:
        case "committed":
            return f"{groups} will write and unlock"
        case "aborted":
            return f"{groups} will unlock"
        case "pending" if info.remaining > 0:
            return f"its client commits within {info.remaining:.1f} s, or it is aborted"
        case "pending":
            return f"it has expired: {groups} will query the outcome and unlock"


@transactions.command(cls=Command, examples="kvorum transactions show 3f2a9c")
@click.argument("transaction", metavar="ID")
def show(transaction: str) -> None:
    """Show an unfinished transaction.

    ID may be any unique prefix.
    """
    info = chosen(call(lambda client: client.transactions()), transaction)
    if info is None:
        raise Stop(
            Exit.NOT_FOUND,
            f"transaction {transaction} is not in progress; 'kvorum transactions resolve' shows "
            "the outcome of a finished one",
        )
    if settings().json:
        write_json(asdict(info))
        return
    write_line(info.id)
    write_line(f"  {info.outcome}, {info.age:.1f} s old, decided by group {info.primary}")
    write_line(f"  {info.locks} keys and ranges are locked")
    write_line(f"  next: {next_step(info)}")


@transactions.command(
    cls=Command,
    examples="""
    kvorum transactions resolve 3f2a9c
    kvorum transactions resolve 3f2a9c0d7e1b4a5f8c6d2e9b0a1f3c5d-3-1765975200000
    """,
)
@click.argument("transaction", metavar="ID")
def resolve(transaction: str) -> None:
    """Show whether a transaction has committed.

    The outcome is pending, committed or aborted, or forgotten for a very old transaction. For a
    pending transaction that holds locks, the command also shows how long its client has to commit.

    For a transaction that 'kvorum transactions list' shows, the first characters of the ID are
    enough. A finished transaction requires the full ID, which you can get from 'Transaction.id' or
    from an UnknownOutcome error.
    """

    async def query(client: AsyncClient) -> tuple[str, str, TransactionInfo | None]:
        info = chosen(await client.transactions(), transaction)
        name = transaction if info is None else info.id
        return name, await client.transaction_outcome(name), info

    name, outcome, info = call(query, transaction)
    if settings().json:
        write_json({"id": name, "outcome": outcome, "remaining": info.remaining if info else 0.0})
        return
    write_line(conclusion(outcome, info))


def conclusion(outcome: str, info: TransactionInfo | None) -> str:
    """Explain `outcome` in one line. `info` is None if the transaction holds no locks."""
    match outcome:
        case "committed":
            return "committed: its writes will be visible in all partitions shortly"
        case "aborted":
            return "aborted: it has written nothing; its locks will be released shortly"
        case "unknown":
            return "forgotten: it finished long ago, and its outcome is no longer stored"
        case _ if info is None:
            return "pending: it holds no locks, and its client may still commit it"
        case _:
            return f"pending: {next_step(info)}, and its locks are then released"


def chosen(found: Sequence[TransactionInfo], beginning: str) -> TransactionInfo | None:
    """Return the transaction whose ID starts with `beginning`. Raise Stop if several do."""
    matching = [info for info in found if info.id.startswith(beginning)]
    if len(matching) > 1:
        raise Stop(
            Exit.USAGE,
            f"the id prefix {beginning} is ambiguous, because it matches {len(matching)} "
            "transactions; give a longer prefix",
        )
    return matching[0] if matching else None
