"""The subprocess of a released client. It serves pickled requests from its standard input."""

import logging
import pickle
import sys

import kvorum
from kvorum.testing._clients import IsolatedAsyncClient, IsolatedClient
from tests.lock_model.comparison.actors import PATIENCE
from tests.lock_model.comparison.execution import run
from tests.lock_model.comparison.generation import generate


def main(endpoints, modules):
    assert kvorum.__file__.startswith(modules), f"imported the wrong client: {kvorum.__file__}"
    logging.getLogger("kvorum").setLevel(logging.ERROR)
    with IsolatedClient(IsolatedAsyncClient(endpoints, timeout=PATIENCE)) as operator:
        while sys.stdin.buffer.peek(1):
            name, argument = pickle.load(sys.stdin.buffer)
            function = {"generate": generate, "run": run}[name]
            pickle.dump(function(endpoints, operator, argument), sys.stdout.buffer)
            sys.stdout.buffer.flush()


if __name__ == "__main__":
    main(*sys.argv[1:])
