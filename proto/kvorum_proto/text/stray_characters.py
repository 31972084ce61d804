"""Find the quotes and invisible characters that an environment file can leave around settings.

They are reported but not removed, because data may exist under a name that includes them.
"""

import unicodedata
from collections.abc import Iterable, Mapping

QUOTES = ('"', "'")


def stray_character_warning(subject: str, value: str) -> str | None:
    """Return a warning if `value` is quoted, or begins or ends with an invisible character.

    The warning omits `value`, which may be secret.
    """
    for position, character in (("ends", value[-1:]), ("begins", value[:1])):
        if character == "\r":
            return (
                f"{subject} {position} with a carriage return ('\\r'), which counts as part of it; "
                "if it comes from a file with CRLF line endings, convert the file to LF"
            )
        if character and (character.isspace() or unicodedata.category(character) in ("Cc", "Cf")):
            return (
                f"{subject} {position} with the character {character!r}, which counts as part of "
                "it; remove the character unless it is intended"
            )
    if len(value) > 1 and value[0] == value[-1] and value[0] in QUOTES:
        return (
            f"{subject} is enclosed in quotes, which count as part of it; if it comes from a file "
            "for 'docker --env-file', remove the quotes there"
        )
    return None


def variable_warnings(variables: Mapping[str, str], names: Iterable[str]) -> list[str]:
    warnings = []
    for name in names:
        value = variables.get(name, "")
        if name.endswith("_PASSWORD"):  # spaces are ordinary characters of a password
            value = value.strip(" ")
        if warning := stray_character_warning(name, value):
            warnings.append(warning)
    return warnings
