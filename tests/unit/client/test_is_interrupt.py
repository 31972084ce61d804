"""Exceptions from signal handlers. `test_transaction_model.py` covers the kinds of handler."""

import signal

import pytest

from kvorum._interrupts import is_interrupt


@pytest.fixture
def call_as_handler():
    def call(handler):
        signal.signal(signal.SIGUSR1, handler)
        signal.raise_signal(signal.SIGUSR1)

    previous = signal.getsignal(signal.SIGUSR1)
    yield call
    signal.signal(signal.SIGUSR1, previous)


def fail(*arguments):
    raise LookupError


def test_group_is_interrupt_only_if_a_member_is(call_as_handler):
    with pytest.raises(LookupError) as raised:
        call_as_handler(fail)
    assert is_interrupt(ExceptionGroup("tasks", [ValueError(), raised.value]))
    assert not is_interrupt(ExceptionGroup("tasks", [ValueError()]))


def test_exception_caught_inside_handler_is_not_interrupt(call_as_handler):
    results = []

    def handler(number, frame):
        try:
            fail()
        except LookupError as error:
            results.append(is_interrupt(error))

    call_as_handler(handler)
    assert results == [False]


def test_function_with_same_decorator_as_handler_is_not_interrupt(call_as_handler):
    def logged(function):
        return lambda *arguments: function(*arguments)

    with pytest.raises(LookupError) as from_handler:
        call_as_handler(logged(fail))
    with pytest.raises(LookupError) as from_function:
        logged(fail)()
    assert is_interrupt(from_handler.value)
    assert not is_interrupt(from_function.value)


def test_error_that_an_interrupt_has_caused_is_an_interrupt(call_as_handler):
    def work():
        try:
            call_as_handler(fail)
        except LookupError as error:
            saved = error
        raise ValueError from saved

    with pytest.raises(ValueError, match=r"^$") as raised:
        work()
    assert is_interrupt(raised.value)
