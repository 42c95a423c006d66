"""The part of the harness that runs inside a script's processes, without the script importing it.

Before each `optimizer.step()`, at each `mark()` and at exit, the process tells the harness where it is and waits
for the answer. So a job cannot outrun its planned kills, however busy the machine is. The probe keeps no Python
state that a snapshot could see, and does nothing unless TEST_PROBE_SOCKET is set.
"""

from __future__ import annotations

import _socket
import atexit
import contextlib
import functools
import hashlib
import importlib.machinery
import json
import os
import socket
import sys
import traceback

SOCKET_VARIABLE = "TEST_PROBE_SOCKET"
TIMED_VARIABLE = "TEST_PROBE_TIMED"  # lets Keepstep look for long steps
ANSWER_TIMEOUT_S = 120.0
OPTIMIZER_MODULE = "torch.optim.optimizer"


def announce(place, weights=""):
    """Tell the harness that this process has reached `place`, and wait until it may continue."""
    variables = os.environ._data  # reading RANK through os.environ would make a spare wait for one
    address = variables.get(SOCKET_VARIABLE.encode())
    # Lightning's own launcher sets only LOCAL_RANK.
    rank = variables.get(b"RANK", None if b"KEEPSTEP_WORKER" in variables else variables.get(b"LOCAL_RANK"))
    if address is None or rank is None:
        return
    if "keepstep.transparent.drill.runner" in sys.modules:  # the harness may be waiting for this drill
        return
    sandbox = sys.modules.get("keepstep.transparent.sandbox")
    message = {
        "place": place,
        "weights": weights,
        "rank": int(rank),
        "pid": os.getsid(0),  # the worker, even if one of its loader processes is calling
        "worker": int(variables.get(b"KEEPSTEP_WORKER", -1)),
        "node": variables.get(b"KEEPSTEP_NODE", b"").decode(),
        "segment": variables.get(b"KEEPSTEP_PAGE", b"").decode(),
        "warming_up": sandbox is not None and sandbox.active(),
    }
    with (
        # The harness is no service of the script, so it takes the class that the sandbox does not patch.
        contextlib.closing(_socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)) as harness,
        contextlib.suppress(ConnectionError),
    ):
        harness.settimeout(ANSWER_TIMEOUT_S)
        harness.connect(b"\0" + address)  # an abstract address is also reachable from the sandbox
        harness.send(json.dumps(message).encode())
        harness.recv(1)
    if TIMED_VARIABLE.encode() not in variables:
        _hide_wait()


def _hide_wait():
    """The harness holds and paces the job, which must not look like the script's own long steps."""
    hooks = getattr(sys.modules.get("keepstep.transparent.hooks"), "_hooks", None)
    if hooks is not None and hasattr(hooks._observer, "_drills"):
        hooks._observer._drills.timer.is_typical = False


def _announce_weights(place, parameters):
    if SOCKET_VARIABLE not in os.environ:
        return
    torch = sys.modules["torch"]
    digest = hashlib.sha256()
    with torch.no_grad():
        for local in (part for parameter in parameters for part in _local_parts(parameter)):
            copy = local.detach().to("cpu", copy=True).contiguous()
            digest.update(copy.reshape(-1).view(torch.uint8).numpy())
    announce(place, digest.hexdigest()[:16])


def _local_parts(parameter):
    if hasattr(parameter, "local_shards"):
        return [shard.tensor for shard in parameter.local_shards()]
    return [parameter.to_local() if hasattr(parameter, "to_local") else parameter]


def _parameters(optimizer):
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _before_step(optimizer, args, kwargs):
    step = sys._getframe(1)
    # The steps of inner optimizers are part of the outer one's update.
    if all(caller.f_code is not step.f_code for caller, _ in traceback.walk_stack(step.f_back)):
        _announce_weights("step", _parameters(optimizer))


def _stock_groups():
    """Return PyTorch's own process groups, which must outlive the script.

    A gloo group's destructor joins its threads. If DDP drops the last reference, that happens with the GIL held,
    and deadlocks with a thread that still has to release the last collective's Python objects.
    """
    c10d = sys.modules["torch"].distributed.distributed_c10d
    return [group for group in c10d._world.pg_map if type(group) is c10d.ProcessGroup]


def _at_exit(pid, parameters, groups):
    if os.getpid() == pid:
        _announce_weights("exit", parameters)


def _instrument(module):
    original = module.Optimizer.__init__

    @functools.wraps(original)
    def init(self, *args, **kwargs):
        original(self, *args, **kwargs)
        atexit.register(_at_exit, os.getpid(), _parameters(self), _stock_groups())

    module.Optimizer.__init__ = init
    module.register_optimizer_step_pre_hook(_before_step)


class _InstrumentOnImport:
    """An import hook, so that the probe does not change when torch is imported."""

    def find_spec(self, name, path, target=None):
        if name != OPTIMIZER_MODULE:
            return None
        spec = importlib.machinery.PathFinder.find_spec(name, path)
        execute = spec.loader.exec_module

        def execute_and_instrument(module):
            execute(module)
            _instrument(module)

        spec.loader.exec_module = execute_and_instrument
        return spec


if OPTIMIZER_MODULE in sys.modules:
    _instrument(sys.modules[OPTIMIZER_MODULE])
else:
    sys.meta_path.insert(0, _InstrumentOnImport())
