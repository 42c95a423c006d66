"""Install the stub's operators as soon as torch is imported, so that scripts run unmodified."""

import importlib.machinery
import os
import runpy
import sys


class TorchLoader(importlib.machinery.SourceFileLoader):
    def exec_module(self, module):
        super().exec_module(module)
        importlib.import_module("tests.cuda.stub.operators").install()


class TorchFinder:
    @staticmethod
    def find_spec(name, path=None, target=None):
        spec = importlib.machinery.PathFinder.find_spec(name) if name == "torch" else None
        if spec is not None:
            spec.loader = TorchLoader(name, spec.origin)
        return spec


sys.meta_path.insert(0, TorchFinder)

# Python loads only the first sitecustomize on its path; run the one that this file shadows.
others = [entry for entry in sys.path if entry != os.path.dirname(__file__)]
if shadowed := importlib.machinery.PathFinder.find_spec("sitecustomize", others):
    runpy.run_path(shadowed.origin)
