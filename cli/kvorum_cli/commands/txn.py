"""``kvorum txn``: atomically apply conditions and operations from a file.

The whole text is parsed (``txn_text``) before anything is sent. The output names the branch that
ran and lists the result of each operation. A false condition is not an error, but the command exits
with the conflict code so that scripts can detect it.
"""

from collections.abc import Iterator, Sequence

import click

from kvorum import (
    Delete,
    DeleteRange,
    DeleteRangeResult,
    DeleteResult,
    Fence,
    Get,
    Increment,
    Item,
    Operation,
    OperationResult,
    Put,
    PutResult,
    Scan,
    ScanResult,
    Txn,
    TxnResult,
)
from kvorum_cli.calls import call
from kvorum_cli.commands.kv import item_line, read_file
from kvorum_cli.commands.txn_text import TxnSyntaxError, parse
from kvorum_cli.exits import Exit, Stop
from kvorum_cli.holding import holding_option
from kvorum_cli.internals.spanning import apply_txn
from kvorum_cli.settings import STANDARD_INPUT, Command, settings
from kvorum_cli.views.output import (
    escape,
    json_field,
    json_item,
    write_json,
    write_line,
)
from kvorum_proto.files.user_files import decode_text

TEXT_BYTES_MAX = 8 << 20
"""The maximum size of the input of ``kvorum txn``.

A value of the server's default ``value_bytes_max`` fits, even if every byte is a four-character
escape.
"""


@click.command(
    cls=Command,
    writes=True,
    examples="""
    kvorum txn --file transfer.txn
    printf 'when\\n absent a\\nthen\\n put a 1\\n' | kvorum txn
    """,
)
@click.option(
    "--file",
    default=STANDARD_INPUT,
    metavar="PATH",
    help="File that contains the txn. [-: standard input]",
)
@holding_option
def txn(file: str, holding: list[Fence] | None) -> None:
    """\b
    when                          # if all hold, run 'then', otherwise 'else'
      value greeting = hello      # value, version, create_revision, mod_revision
      version greeting > 3        # with = != < >
      absent lock/nightly         # or: exists KEY
    then
      put greeting "good bye"     # in quotes: \\" \\\\ \\n \\t \\r \\xNN
      put session/ada on ttl 1m   # or: lease ID
      incr visits by 2 min 0 max 100
      delete prefix session/      # or: delete KEY, delete all keys
      delete from A to B          # or: from A onward
    else
      get greeting
      scan prefix session/ limit 10 reverse keys-only count
      txn                         # a nested txn, up to 'end'
      then
        put retries 1
      end

    Values are compared as bytes, so < and > reject an unquoted number. To keep a number above a
    bound, use 'incr KEY by -30 min 0'. The optional words of scan and incr must be in the order
    shown. A scan that ends before its range does is marked 'and more'. Like 'kvorum put', a put
    replaces the key's TTL or lease; incr and 'kvorum cas' keep it.

    A nested txn requires that all keys are in one partition and fit in one request. Other txns may
    span partitions and be larger.
    Exits with 3 when the conditions did not hold and 'else' ran.
    """
    name = "standard input" if file == STANDARD_INPUT else file
    data = read_file(file, "give the txn with --file", TEXT_BYTES_MAX)
    try:
        program = parse(text_of(data, name))
    except TxnSyntaxError as error:
        raise Stop(Exit.USAGE, f"syntax error in {name}, line {error.line}: {error}") from None
    result = call(lambda client: apply_txn(client, program, holding))
    if settings().json:
        write_json(json_result(program, result))
    else:
        for line in result_lines(program, result):
            write_line(line)
    if not result.succeeded:
        raise Stop(Exit.CONFLICT)


def text_of(data: bytes, name: str) -> str:
    try:
        return decode_text(data)
    except ValueError as error:
        raise Stop(
            Exit.USAGE, f"{name}, {error}, and write binary data as \\xNN in quotes"
        ) from None


# --- Results ---


def operations_that_ran(program: Txn, result: TxnResult) -> Sequence[Operation]:
    branch = program.then if result.succeeded else program.otherwise
    assert len(branch) == len(result.results), "an operation of a txn has one result"
    return branch


def result_lines(program: Txn, result: TxnResult) -> Iterator[str]:
    """Yield the name of the branch that ran, and then the result of each operation."""
    branch = "then" if result.succeeded else "else"
    # `apply_txn` runs a txn that is too large or spans partitions as a transaction. The result then
    # has no revision.
    commit = f"revision {result.revision}" if result.revision else "as a transaction"
    yield f"{branch}, {commit}"
    for operation, outcome in zip(
        operations_that_ran(program, result), result.results, strict=True
    ):
        for line in _operation_lines(operation, outcome):
            yield f"  {line}"


def _operation_lines(operation: Operation, outcome: OperationResult) -> Iterator[str]:
    title = describe(operation)
    match outcome:
        case PutResult():
            yield title
        case DeleteResult():
            yield title if outcome.deleted else f"{title}: not found"
        case DeleteRangeResult():
            yield f"{title}: {outcome.deleted} deleted"
        case ScanResult():
            yield f"{title}: {outcome.count}{' and more' if outcome.more else ''}"
            assert isinstance(operation, Scan), "a result has the type of its operation"
            for item in outcome.items:
                yield f"  {item_line(item, keys_only=operation.keys_only)}"
        case TxnResult():
            assert isinstance(operation, Txn), "a result has the type of its operation"
            nested = result_lines(operation, outcome)
            yield f"{title}: {next(nested)}"
            yield from nested
        case Item():
            yield f"{title}: {escape(outcome.value)}"
        case None:
            yield f"{title}: not found"
        case _:
            yield f"{title}: {outcome}"


def describe(operation: Operation) -> str:
    """Format `operation` like a line of ``kvorum txn`` input, without any value."""
    match operation:
        case Put(key=key):
            return f"put {_shown(key)}"
        case Get(key=key):
            return f"get {_shown(key)}"
        case Delete(key=key):
            return f"delete {_shown(key)}"
        case Increment(key=key):
            return f"incr {_shown(key)}"
        case DeleteRange(start=None, prefix=None, everything=True):
            return "delete all keys"
        case DeleteRange() | Scan():
            command = "scan" if isinstance(operation, Scan) else "delete"
            if operation.prefix is not None:
                return f"{command} prefix {_shown(operation.prefix)}"
            start = f" from {_shown(operation.start)}" if operation.start is not None else ""
            end = f" to {_shown(operation.end)}" if operation.end is not None else ""
            return f"{command}{start}{end}"
        case _:
            return "txn"


def _shown(key: str | bytes) -> str:
    return escape(key.encode() if isinstance(key, str) else key)


def json_result(program: Txn, result: TxnResult) -> dict[str, object]:
    return {
        "succeeded": result.succeeded,
        "revision": result.revision,
        "results": [
            {
                "operation": describe(operation).partition(" ")[0],
                **_json_operation_result(operation, outcome),
            }
            for operation, outcome in zip(
                operations_that_ran(program, result), result.results, strict=True
            )
        ],
    }


def _json_operation_result(operation: Operation, outcome: OperationResult) -> dict[str, object]:
    match outcome:
        case PutResult():
            return {"revision": outcome.revision}
        case DeleteResult() | DeleteRangeResult():
            return {"deleted": int(outcome.deleted)}
        case ScanResult():
            assert isinstance(operation, Scan), "a result has the type of its operation"
            items = [json_item(item, keys_only=operation.keys_only) for item in outcome.items]
            rest = json_field("next_key", outcome.next_key) if outcome.more else {}
            return {"items": items, "count": outcome.count, "more": outcome.more, **rest}
        case TxnResult():
            assert isinstance(operation, Txn), "a result has the type of its operation"
            return json_result(operation, outcome)
        case Item():
            return {"item": json_item(outcome)}
        case None:
            return {"item": None}
        case _:
            return {"value": outcome}
