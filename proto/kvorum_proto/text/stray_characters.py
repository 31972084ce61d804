"""Reject the quotes and invisible characters that an environment file can leave around settings.

They are not removed, because data may exist under a name that includes them.
"""

QUOTES = ('"', "'")


def check_stray_characters(subject: str, value: str) -> None:
    """Raise ValueError if `value` is quoted, or begins or ends with an invisible character."""
    for character in value[-1:] + value[:1]:
        if character.isspace() or not character.isprintable():
            raise ValueError(
                f"{subject} begins or ends with the character {character!r}, which would be part "
                "of the name; remove the character"
            )
    if len(value) > 1 and value[0] == value[-1] and value[0] in QUOTES:
        raise ValueError(
            f"{subject} is enclosed in quotes, as from a file for 'docker --env-file'; remove them"
        )
