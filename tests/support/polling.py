"""Waits for readable descriptors. `select.select` fails above 1,023, which a long pytest process reaches."""

import selectors


def readable(sources, timeout_s):
    """Return those of the files, sockets or descriptors that can be read within `timeout_s`, which may be None."""
    with selectors.PollSelector() as selector:
        for source in sources:
            selector.register(source, selectors.EVENT_READ)
        return [key.fileobj for key, _ in selector.select(timeout_s)]
