"""The signal that an agent uses to request a worker's stack dump."""

import signal

# A real-time signal, because scripts and schedulers use SIGUSR1 and SIGUSR2 to announce preemption.
STACKS_SIGNAL = signal.SIGRTMIN + 9
