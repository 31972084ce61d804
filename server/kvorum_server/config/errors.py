"""The error for invalid options, apart from ``options.py`` so that the checks can import it."""


class ConfigError(ValueError):
    """An option is missing, unknown or invalid. The message names the option and the remedy."""
