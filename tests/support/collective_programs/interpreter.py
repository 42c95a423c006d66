"""Runs a generated program on one rank."""

import contextlib
import time
import zlib
from datetime import timedelta

import torch
import torch.distributed as dist
from torch.cuda import synchronize  # an early reference must work too
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

from tests.support.collective_programs.generator import BUFFERS, Call, Compute, Wait

TIMEOUT = timedelta(minutes=5)


class Wrapper(torch.Tensor):
    """A tensor without memory of its own, which implements all operators by those of another."""

    def __new__(cls, inner):
        wrapper = cls._make_wrapper_subclass(cls, inner.shape, dtype=inner.dtype, device=inner.device)
        wrapper.inner = inner
        return wrapper

    @classmethod
    def __torch_dispatch__(cls, func, types, args=(), kwargs=None):
        assert func.namespace == "c10d", f"the script has not called {func}"
        return func(*tree_map_only(cls, lambda wrapper: wrapper.inner, args), **(kwargs or {}))


class Observer(TorchDispatchMode):
    """Notes each operator, and which of `buffers` it gets."""

    def __init__(self, buffers, seen):
        super().__init__()
        self.addresses = {buffer.data_ptr(): number for number, buffer in enumerate(buffers)}
        self.seen = seen

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        tensors = [leaf for leaf in tree_leaves(args) if isinstance(leaf, torch.Tensor)]
        numbers = [self.addresses.get(tensor.untyped_storage().data_ptr()) for tensor in tensors]
        self.seen.append(f"{func}{numbers}")
        return func(*args, **(kwargs or {}))


def create_groups():
    """Return the groups that this rank is a member of."""
    last = dist.get_world_size() - 1
    others = {"copy": dist.new_group(), "ends": dist.new_group([0, last]), "last": dist.new_group([last])}
    groups = {"world": dist.group.WORLD, **others}
    return {name: group for name, group in groups.items() if isinstance(group, dist.ProcessGroup)}


def run(program, groups, device, halfway):
    """Return what this rank has seen, and the checksums of its buffers. Calls `halfway` in the middle."""
    numbers = torch.arange(program.length)
    buffers = [
        ((numbers * (number + 1) + 3 * dist.get_rank()) % 11).to(device, getattr(torch, program.dtype))
        for number in range(BUFFERS)
    ]
    seen = []
    works = {}
    for position, action in enumerate(program.actions):
        if position == len(program.actions) // 2:
            halfway()
        match action:
            case Compute(buffer):
                buffers[buffer].add_(1)
            case Wait(awaited, manner) if awaited in works:
                for work in works[awaited]:
                    _wait(work, manner, groups[program.actions[awaited].group])
            case Call() if action.group in groups:
                try:
                    with _side_stream() if action.on_side_stream else contextlib.nullcontext():
                        works[position] = _issue(action, groups[action.group], buffers, seen)
                except (RuntimeError, TypeError, ValueError) as error:
                    if not action.may_raise:
                        raise
                    seen.append(f"{position}:{type(error).__name__}")
                    buffers[action.target].zero_()  # its contents are undefined
    return [*(zlib.crc32(buffer.cpu().view(torch.uint8).numpy()) for buffer in buffers), *seen]


@contextlib.contextmanager
def _side_stream():
    stream = torch.cuda.Stream()
    stream.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(stream):
        yield
    torch.cuda.current_stream().wait_stream(stream)


def _wait(work, manner, group):
    match manner:
        case "wait":
            work.wait()
        case "timeout":
            work.wait(TIMEOUT)
        case "future":
            work.get_future().wait()
        case "poll":
            while not work.is_completed():
                time.sleep(0.001)
        case "other stream":
            with _side_stream():
                work.wait()
        case "device":
            synchronize()
        case "barrier":
            dist.barrier(group)
        case "objects":
            dist.all_gather_object([None] * group.size(), 0, group)


def _laid_out(flat, layout):
    match layout:
        case "transposed":
            return flat.view(2, -1).t()
        case "channels last":
            return flat.view(-1, 2, 3, 2).permute(0, 3, 1, 2)
        case "strided":
            return flat[::2]
        case "int16":
            return flat.view(torch.int16)
        case "empty":
            return flat[:0]
    return flat


def _issue(call, group, buffers, seen):
    """Start a call, and return the works that remain to be waited for."""

    def prepared(flat):
        return Wrapper(flat) if call.form == "subclass" else _laid_out(flat, call.layout)

    source = buffers[call.source][: call.length]
    target = buffers[call.target][: call.length]
    tensors = {
        "source": prepared(source),
        "target": prepared(target),
        "sources": list(map(prepared, source.chunk(group.size()))),
        "targets": list(map(prepared, target.chunk(group.size()))),
    }
    is_async = call.is_async
    if call.form == "mode" and source.is_cpu:
        call = call._replace(is_async=True)  # gloo's wait() may run operators of its own
    with Observer(buffers, seen) if call.form == "mode" else contextlib.nullcontext():
        started = _call_method(call, group, **tensors) or _call_function(call, group, **tensors)
    works = [work for work in tree_leaves(started) if work is not None]
    if is_async:
        return works
    for work in works:
        work.wait()
    return []


def _call_method(call, group, source, target, sources, targets):
    """Use another overload of the group's method. Returns None if the call's form is not one of these."""
    rank = group.rank()
    root = call.root % group.size()
    reduction = getattr(dist.ReduceOp, call.reduction)
    match call.form, call.operation:
        case "overload", "all_reduce":
            return group.allreduce(target, reduction)
        case "keywords", "all_reduce":
            return group.allreduce(tensors=[target], op=reduction, timeout=TIMEOUT)
        case "overload", "broadcast":
            return group.broadcast(target, root, TIMEOUT)
        case "keywords", "broadcast":
            return group.broadcast(root=root, tensor=target)
        case "overload", "reduce":
            return group.reduce(target, root, reduction)
        case "overload", "all_gather":
            return group.allgather(targets, sources[rank])
        case "keywords", "all_gather":
            return group.allgather([targets], input_tensors=[sources[rank]])
        case "overload", "all_gather_single":
            return group._allgather_base(target, sources[rank])
        case "keywords", "all_gather_single":
            return group.allgather_into_tensor_coalesced(outputs=[target], inputs=[sources[rank]])
        case "overload", "reduce_scatter":
            return group.reduce_scatter(targets[rank], sources, reduction)
        case "overload", "reduce_scatter_single":
            return group.reduce_scatter_tensor_coalesced((targets[rank],), (source,))
        case "overload", "gather":
            return group.gather(targets if rank == root else [], sources[rank], root)
        case "overload", "scatter":
            return group.scatter(targets[rank], sources if rank == root else [], root)
        case "overload", "all_to_all_single":
            return group.alltoall_base(target, source, [], [], TIMEOUT)
    return None


def _call_function(call, group, source, target, sources, targets):
    rank = group.rank()
    size = group.size()
    root = call.root % size
    reduction = getattr(dist.ReduceOp, call.reduction)
    common = {"group": group, "async_op": call.is_async}
    match call.operation:
        case "all_reduce":
            return dist.all_reduce(target, reduction, **common)
        case "coalesced_all_reduce":
            with dist._coalescing_manager(group, async_ops=True) as manager:
                for part in targets:
                    dist.all_reduce(part, reduction, group)
            return manager.works
        case "broadcast":
            return dist.broadcast(target, group_src=root, **common)
        case "reduce":
            return dist.reduce(target, op=reduction, group_dst=root, **common)
        case "all_gather":
            return dist.all_gather(targets, sources[rank], **common)
        case "all_gather_single" | "all_gather_in_place":
            return dist.all_gather_into_tensor(target, sources[rank], **common)
        case "reduce_scatter":
            return dist.reduce_scatter(targets[rank], sources, reduction, **common)
        case "reduce_scatter_single" | "reduce_scatter_in_place":
            return dist.reduce_scatter_tensor(targets[rank], source, reduction, **common)
        case "gather":
            return dist.gather(sources[rank], targets if rank == root else None, group_dst=root, **common)
        case "scatter":
            return dist.scatter(targets[rank], sources if rank == root else None, group_src=root, **common)
        case "all_to_all":
            return dist.all_to_all(targets, sources, **common)
        case "all_to_all_single":
            return dist.all_to_all_single(target, source, **common)
        case "uneven_all_to_all":
            shares = [*[1] * (size - 1), call.length - size + 1]
            sizes = [shares[(rank + peer) % size] for peer in range(size)]
            return dist.all_to_all_single(target, source, sizes, sizes, **common)
        case "send" if size > 1 and rank == root:
            return dist.isend(source, group=group, group_dst=(root + 1) % size)
        case "send" if size > 1 and rank == (root + 1) % size:
            return dist.irecv(target, group=group, group_src=root)
        case "exchange" if size > 1:
            send = dist.P2POp(dist.isend, source, group=group, group_peer=(rank + 1) % size)
            receive = dist.P2POp(dist.irecv, target, group=group, group_peer=(rank - 1) % size)
            return dist.batch_isend_irecv([send, receive])
    return None
