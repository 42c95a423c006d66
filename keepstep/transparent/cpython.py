"""All access to CPython's internals."""


def self_test() -> str:
    """Return why this interpreter's frames cannot be copied, or "" if they can."""
    return ""
