"""Child process supervision for ``lock``, ``elect``, ``queue pop`` and ``watch --exec``."""
