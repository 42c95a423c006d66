"""Run a function of a test module as a script: `call.py MODULE FUNCTION`."""

import faulthandler
import importlib
import sys

if __name__ == "__main__":
    faulthandler.enable()
    getattr(importlib.import_module(sys.argv[1]), sys.argv[2])()
