"""The failure of a generated program."""


class Violation(AssertionError):
    """The client differs from the model or from a release. A note lists the program's steps."""


def require(condition, violation):
    if not condition:
        raise Violation(violation)
