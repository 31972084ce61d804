"""Methods that a class takes from modules which nobody has imported yet."""

import inspect
import subprocess
import sys

from kvorum import AsyncClient
from kvorum._cluster import methods as cluster_methods
from kvorum._on_demand import MethodsOf
from kvorum._recipes import methods as recipe_methods


class Words:
    """Has its only method from the standard library."""

    fill = MethodsOf("textwrap").indent


class MoreWords(Words):
    """Inherits it."""


def test_a_method_is_the_function_of_its_module() -> None:
    assert inspect.signature(MoreWords.fill) == inspect.signature(Words.fill)
    assert inspect.isfunction(vars(Words)["fill"])
    assert "fill" not in vars(MoreWords)
    assert AsyncClient.lock is recipe_methods.lock
    assert AsyncClient.status is cluster_methods.status


def test_its_module_is_imported_with_the_first_use() -> None:
    program = (
        "import sys, kvorum\n"
        "client = kvorum.AsyncClient('127.0.0.1:7400')\n"
        "before = 'kvorum._recipes.lock' in sys.modules\n"
        "client.lock('a')\n"
        "print(before, 'kvorum._recipes.lock' in sys.modules)"
    )
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    )
    assert done.stdout == "False True\n"
