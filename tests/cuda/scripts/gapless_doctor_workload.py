"""The workload of `keepstep doctor --gpu`, whose kills cannot fall between two queued transfers.

The stub pauses between them, unlike a GPU. If no transfer is queued, the kill comes late and faults nothing.
"""

import os
import runpy
import signal
import time

from tests.cuda.stub import control

kill = os.kill


def kill_in_transfer(pid, number):
    if (pid, number) == (os.getpid(), signal.SIGKILL):
        control.kill_in_next_transfer()
        time.sleep(10)
    kill(pid, number)


os.kill = kill_in_transfer
runpy.run_module("keepstep.model_aware.doctor_workload", run_name="__main__", alter_sys=True)
