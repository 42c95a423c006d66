"""`fast_checks`: the optional C extension with the inner loops of the checks that run at every step.

Each of its functions has a version in Python, which is used without the extension and defines the result.
Read `native.fast_checks` where it is used, so that tests can replace it.
"""

from __future__ import annotations

from typing import Any

from keepstep.native.libraries import EXTENSION, load_extension

#: The module, or None without the extension.
fast_checks: Any = None
#: The job's warning, if the extension is missing although the user has not turned it off.
notice: str | None = None

if not EXTENSION.is_turned_off():
    try:
        fast_checks = load_extension()
    except OSError as error:
        notice = EXTENSION.notice(str(error))
