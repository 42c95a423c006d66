"""The signals that Keepstep reserves in a worker.

They are real-time signals, because scripts and schedulers use SIGUSR1 and SIGUSR2 to announce preemption.
"""

import signal

STACKS_SIGNAL = signal.SIGRTMIN + 9  # an agent requests a stack dump
INTERRUPT_SIGNAL = (
    signal.SIGRTMIN + 10
)  # a model-aware worker needs its training thread for an emergency save
