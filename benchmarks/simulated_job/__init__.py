"""A large job in transparent mode on one small machine, for `large_job.py`. Start with `job.py`.

The controller and the agents are the shipped code, and talk over real sockets. A rank is a group of threads that
runs the shipped session, recovery thread, group table, replica sets, snapshot backups, mirror client and checkpoint
writer. What happens within one rank is simulated: the script, its tensors' contents, gloo, NCCL and a drill's process.

Tests: tests/integration/cluster/test_large_job.py.
"""
