"""Tests that the SDK's warnings show the module and line of the application code that called it."""

import warnings

from kvorum._io.user_warning import warn_application


def test_warning_is_shown_once_per_line_and_obeys_module_filters():
    with warnings.catch_warnings(record=True, action="default") as caught:
        for _ in range(2):
            warn_application("careful")
        warn_application("careful")
        warnings.filterwarnings("ignore", module=__name__)
        warn_application("careful")
    first, second = caught
    assert (first.filename, second.lineno) == (__file__, first.lineno + 1)
