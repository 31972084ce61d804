"""Truncate error messages that quote user input.

A message quotes the invalid key, argument or option, which may be megabytes long if the wrong file
or value was passed. The client, the CLI and the nodes pass their messages through this module.
"""

import re

MESSAGE_LENGTH_MAX = 4000
_LONG_WORD = re.compile(r"(\S{60})\S{200,}(\S{20})")


def shorten(message: str) -> str:
    """Replace the middle of an overlong `message`, and of each overlong word, with "...".

    >>> shorten("key 'a' not found")
    "key 'a' not found"
    >>> len(shorten("key " + "k" * 9_000_000 + " not found"))
    97
    """
    if len(message) > MESSAGE_LENGTH_MAX:
        half = MESSAGE_LENGTH_MAX // 2
        message = f"{message[:half]}...{message[-half:]}"
    return _LONG_WORD.sub(r"\1...\2", message)
