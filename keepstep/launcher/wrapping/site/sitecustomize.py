"""Install the launcher hooks at interpreter startup. Any version of Python 3 may run this file."""

import contextlib
import importlib
import os
import sys

if __name__ == "sitecustomize":
    sys.path[:] = [path for path in sys.path if path != os.path.dirname(__file__)]
    _this = sys.modules.pop(__name__)
    try:
        importlib.import_module(__name__)  # the one that this file hides
    except ImportError as error:
        if error.name != __name__:
            raise
    finally:
        sys.modules.setdefault(__name__, _this)
        # An interpreter that cannot run Keepstep.
        with contextlib.suppress(ImportError, SyntaxError, TypeError):
            importlib.import_module("keepstep.launcher.wrapping.hooks").install()
