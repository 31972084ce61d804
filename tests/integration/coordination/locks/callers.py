"""Call a lock from other threads and contexts."""

import contextvars
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvorum import (
    LockLost,
)


def in_other_thread(function):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(contextvars.Context().run, function).result()


def in_copied_context(function, *arguments, **options):
    return contextvars.copy_context().run(function, *arguments, **options)


def acquire_in_function(lock):
    return lock.acquire()


def acquire_and_release(lock):
    if token := lock.acquire(timeout=20):
        lock.release()
    return token


def lose(blocking, lock, name):
    blocking.break_lock(name, lock.token)
    with pytest.raises(LockLost):
        blocking.put("k", "late", holding=lock)
