"""Tests that a database and a Python object reject stale fencing tokens."""

import asyncio
import sqlite3
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from kvorum import StaleToken
from kvorum._recipes.locks.fenced_resource import FencedResource
from tests.kit.frozen_error import FrozenError

CREATE = "CREATE TABLE account (name TEXT PRIMARY KEY, balance INTEGER, token INTEGER NOT NULL)"
WRITE = """
    INSERT INTO account VALUES (:name, :balance, :token)
    ON CONFLICT (name) DO UPDATE SET balance = excluded.balance, token = excluded.token
    WHERE token <= excluded.token
"""


@pytest.fixture
def database(tmp_path: Path) -> Iterator[sqlite3.Connection]:
    with closing(sqlite3.connect(tmp_path / "accounts", isolation_level=None)) as database:
        database.execute(CREATE)
        yield database


def test_table_rejects_write_with_stale_token(database: sqlite3.Connection) -> None:
    """The scenario from the docs: A reads, pauses, loses the lock to B, resumes and writes."""

    def write(balance: int, token: int) -> bool:
        row = {"name": "savings", "balance": balance, "token": token}
        return database.execute(WRITE, row).rowcount == 1

    assert write(100, token=33), "A holds the lock"
    seen_by_a = database.execute("SELECT balance FROM account").fetchone()[0]
    assert write(150, token=34), "B has acquired the lock meanwhile"
    assert write(170, token=34)
    assert not write(seen_by_a - 30, token=33), "A resumes with a stale token"
    assert database.execute("SELECT balance, token FROM account").fetchall() == [(170, 34)]


def test_persisted_token_is_enforced_by_new_resource(database: sqlite3.Connection) -> None:
    database.execute("INSERT INTO account VALUES ('newest', 0, 0)")

    def remember(token: int) -> int:
        statement = "UPDATE account SET token = max(token, ?) WHERE name = 'newest' RETURNING token"
        return int(database.execute(statement, (token,)).fetchone()[0])

    with FencedResource(remember).access(7):
        assert database.in_transaction is False
    with pytest.raises(StaleToken, match="the newer token 7"), FencedResource(remember).access(6):
        raise AssertionError("a stale holder was admitted")


def test_access_works_in_an_exit_stack_and_as_a_decorator() -> None:
    resource = FencedResource()
    with ExitStack() as stack:
        stack.enter_context(resource.access(1))
        assert resource._inside.locked()
    assert not resource._inside.locked()
    is_exclusive = resource.access(1)(resource._inside.locked)
    assert [is_exclusive(), is_exclusive()] == [True, True]


async def test_access_is_exclusive_across_threads_and_tasks() -> None:
    resource = FencedResource()
    inside: list[int] = []
    refused: list[int] = []
    admitted: list[int] = []

    def visit(token: int) -> None:
        assert not inside, "another holder has access"
        inside.append(token)
        admitted.append(token)

    def thread(token: int) -> None:
        try:
            with resource.access(token):
                visit(token)
                inside.clear()
        except StaleToken:
            refused.append(token)

    async def task(token: int) -> None:
        try:
            async with resource.access_async(token):
                visit(token)
                await asyncio.sleep(0)
                inside.clear()
        except StaleToken:
            refused.append(token)

    with ThreadPoolExecutor(4) as pool:
        threads = [pool.submit(thread, token) for token in range(100)]
        await asyncio.gather(*map(task, range(100)))
        for future in threads:
            future.result()
    assert admitted == sorted(admitted)
    assert len(admitted) + len(refused) == 200


async def test_async_access_keeps_a_frozen_exception_and_ends():
    resource = FencedResource()
    for token in (1, 2):
        with pytest.raises(FrozenError):
            async with resource.access_async(token):
                raise FrozenError
