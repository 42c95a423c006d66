"""Stand in for a later PyTorch: apply the changes in TEST_ALTERATIONS, none of which affects a job under torchrun."""

import os
import sys
from importlib.machinery import PathFinder, SourceFileLoader


def only_for_keepstep(owner, name, applies=lambda *arguments: True, error=TypeError):
    original = getattr(owner, name)

    def changed(*arguments, **options):
        if applies(*arguments):
            raise error(f"{name} has changed")
        return original(*arguments, **options)

    setattr(owner, name, changed)


def with_read_only_method(base, method):
    class Metaclass(type(base)):
        def __setattr__(cls, name, value):
            if name == method:
                raise TypeError(f"{name} is read-only")
            super().__setattr__(name, value)

    return Metaclass(base.__name__, (base,), {})


def alter():
    import torch
    import torch.distributed.distributed_c10d as c10d

    for alteration in os.environ["TEST_ALTERATIONS"].split():
        match alteration:
            case "version":
                torch.__version__ = type(torch.__version__)("2.99.0a0+1a2b3c4.nv30.01")
            case "groups":
                only_for_keepstep(c10d, "_new_process_group_helper", lambda *given: given[3] == "keepstep")
            case "subgroup-of-rank-1":
                only_for_keepstep(
                    c10d,
                    "_new_process_group_helper",
                    lambda size, rank, ranks, backend, *_: backend == "keepstep" and ranks and rank == 1,
                )
            case "storages":
                del torch._C._storage_id
            case "last-patches":
                torch.cuda.CUDAGraph = with_read_only_method(torch.cuda.CUDAGraph, "replay")
            case "connections":
                only_for_keepstep(c10d.ProcessGroupGloo, "_set_default_timeout", error=RuntimeError)
            case "hooks-of-rank-1" if os.environb.get(b"RANK") == b"1":
                del torch.nn.parallel.DistributedDataParallel._update_process_group


class Finder:
    """Alters PyTorch before Keepstep's own finder installs its hooks."""

    @staticmethod
    def find_spec(name, path=None, target=None):
        if name != "torch":
            return None
        spec = PathFinder.find_spec(name, path)
        spec.loader = Loader(name, spec.origin)
        return spec


class Loader(SourceFileLoader):
    def exec_module(self, module):
        super().exec_module(module)
        alter()


sys.meta_path.insert(0, Finder)
