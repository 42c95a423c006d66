"""A module of the user's, with state of its own."""

calls = 0
seen = []


class Registry:
    total = 0


def bump(log=[]):  # noqa: B006
    global calls
    calls += 1
    Registry.total += calls
    log.append(calls)
    return sum(log) + Registry.total
