"""Compare docs/reference/levels.md with the docstrings of the feature levels.

``UPDATE_GOLDEN=1`` regenerates the lists in the page; ``make fix`` sets it.
"""

import os

from kvorum_proto import levels
from tools.docs import level_reference


def test_level_page_matches_docstrings() -> None:
    page = level_reference.ROOT / level_reference.PAGE
    expected = level_reference.updated(page.read_text(encoding="utf-8"))
    if os.environ.get("UPDATE_GOLDEN") == "1":
        page.write_text(expected, encoding="utf-8")
    assert page.read_text(encoding="utf-8") == expected, "run `make fix`"


def test_every_feature_has_a_docstring() -> None:
    names = {name for name in vars(levels) if name.endswith("_LEVEL")} - {"FEATURE_LEVEL"}
    assert set(level_reference.features()) == names
