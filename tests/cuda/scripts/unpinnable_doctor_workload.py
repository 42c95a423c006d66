"""The workload of `keepstep doctor --gpu` on a machine whose driver cannot pin shared memory."""

import runpy

from keepstep.worker.mirror.transport import mapping

mapping._runtime.cudaHostRegister = lambda *_: 2
# Snapshots leave out the frames of Keepstep's own modules, unless they are the main one.
runpy.run_module("keepstep.model_aware.doctor_workload", run_name="__main__", alter_sys=True)
