"""Cases for the stub's C interface: `api_rules.py FUNCTION [ARGUMENT]`. Without torch, each starts at once.

One process plays both ranks of a communicator, on two GPUs, unless their variables must differ.
"""

import ctypes
import mmap
import os
import resource
import signal
import sys
import threading
import time
from ctypes import byref, c_size_t, c_void_p

SUCCESS, CUDA_ERROR, INVALID_ARGUMENT, IN_PROGRESS = 0, 1, 4, 7  # ncclResult_t
INVALID_VALUE, ALREADY_REGISTERED = 1, 712  # cudaError_t
INVALID_IMAGE, FILE_NOT_FOUND = 200, 301  # CUresult
INT32, FLOAT32 = 2, 7
SUM, MAX = 0, 2
BLOCKED_S = 0.2  # how long to watch a call that must not complete
LARGE_COUNT = 1 << 18

cuda = ctypes.CDLL(None)
nccl = ctypes.CDLL("libnccl.so.2")


class UniqueId(ctypes.Structure):
    _fields_ = (("internal", ctypes.c_char * 128),)


class Rank:
    """One of two ranks of a nonblocking communicator, with its own stream."""

    def __init__(self, rank, name=b"world"):
        cuda.cudaSetDevice(rank)
        self.peer = 1 - rank
        self.comm = c_void_p()
        self.stream = c_void_p()
        self.data = allocate(4 * LARGE_COUNT)
        cuda.cudaStreamCreateWithPriority(byref(self.stream), 1, 0)
        config = ctypes.create_string_buffer(256)  # an ncclConfig_t with blocking = 0
        self.result = nccl.ncclCommInitRankConfig(byref(self.comm), 2, UniqueId(name), rank, config)

    def state(self):
        nccl.ncclCommGetAsyncError(self.comm, byref(state := ctypes.c_int()))
        return state.value

    def wait(self, expected=SUCCESS):
        while (state := self.state()) == IN_PROGRESS:
            time.sleep(0.001)
        assert state == expected, state

    def stays_in_progress(self):
        time.sleep(BLOCKED_S)
        return self.state() == IN_PROGRESS

    def synchronize(self):
        self.wait()
        cuda.cudaStreamSynchronize(self.stream)

    def all_reduce(self, count=1, dtype=FLOAT32, op=SUM):
        return nccl.ncclAllReduce(self.data, self.data, c_size_t(count), dtype, op, self.comm, self.stream)

    def broadcast(self):
        return nccl.ncclBcast(self.data, c_size_t(1), FLOAT32, 0, self.comm, self.stream)

    def send(self):
        return nccl.ncclSend(self.data, c_size_t(1), FLOAT32, self.peer, self.comm, self.stream)

    def receive(self):
        return nccl.ncclRecv(self.data, c_size_t(1), FLOAT32, self.peer, self.comm, self.stream)


def allocate(size_bytes):
    cuda.cudaMalloc(byref(pointer := c_void_p()), c_size_t(size_bytes))
    return pointer


def pair(name=b"world"):
    ranks = Rank(0, name), Rank(1, name)
    for rank in ranks:
        rank.wait()
    return ranks


def in_thread(call, *arguments):
    thread = threading.Thread(target=call, args=arguments, daemon=True)
    thread.start()
    return thread


def blocks(call, *arguments):
    thread = in_thread(call, *arguments)
    thread.join(BLOCKED_S)
    return thread.is_alive()


def run_together(ranks):
    for rank in ranks:
        rank.all_reduce()
    for rank in ranks:
        rank.synchronize()


# ---- what NCCL forbids ----


def poll_a_launch_from_two_threads():
    rank, _ = pair()
    rank.all_reduce()
    in_thread(rank.wait)
    rank.wait()


def interrupt_a_group(call):
    rank, _ = pair()
    nccl.ncclGroupStart()
    rank.all_reduce()
    in_thread({"launch": rank.all_reduce, "abort": lambda: nccl.ncclCommAbort(rank.comm)}[call]).join()


def query_after_abort():
    rank, _ = pair()
    nccl.ncclCommAbort(rank.comm)
    rank.state()


def launch_after_destroy():
    rank, _ = pair()
    nccl.ncclCommDestroy(rank.comm)
    rank.all_reduce()


def revoke_during_a_launch():
    rank, _ = pair()
    rank.all_reduce()
    nccl.ncclCommRevoke(rank.comm, 0)


# ---- what NCCL does ----


def threads_may_take_turns():
    first, second = pair()
    nccl.ncclGroupStart()
    first.all_reduce()
    in_thread(first.state).join()  # only reads, since nothing is launched yet
    nccl.ncclGroupEnd()
    in_thread(second.all_reduce).join()
    in_thread(first.synchronize).join()
    second.synchronize()


def setup_waits_for_all_ranks():
    first = Rank(0)
    assert first.result == IN_PROGRESS and first.stays_in_progress()
    assert first.send() == INVALID_ARGUMENT
    Rank(1)
    first.wait()
    assert nccl.ncclCommAbort(Rank(0, b"alone").comm) == SUCCESS


def setup_waits_behind_the_only_queue():
    os.environ["CUDA_DEVICE_MAX_CONNECTIONS"] = "1"
    cuda.stub_launch_stuck_kernel(None)
    Rank(0)
    assert Rank(1).stays_in_progress()


def only_an_abort_may_follow_an_unfinished_launch():
    rank, _ = pair()
    rank.all_reduce()
    assert rank.all_reduce() == nccl.ncclCommDestroy(rank.comm) == INVALID_ARGUMENT
    assert nccl.ncclCommAbort(rank.comm) == SUCCESS


def first_launches_wait_for_the_peer(runtime_connect):
    os.environ["NCCL_RUNTIME_CONNECT"] = runtime_connect
    first, second = pair()
    collectives = (Rank.all_reduce, Rank.broadcast, lambda rank: rank.all_reduce(LARGE_COUNT))
    sends = [(Rank.send, Rank.receive), (Rank.receive, Rank.send)]
    for call, answer in [*zip(collectives, collectives, strict=True), *sends]:
        for connects in (runtime_connect == "1" or call not in collectives, False):
            assert call(first) == IN_PROGRESS
            if connects:
                assert first.stays_in_progress()
            else:
                first.wait()
            answer(second)
            first.synchronize()
            second.synchronize()


def a_variable_makes_launches_block():
    os.environ["NCCL_COMM_BLOCKING"] = "1"
    in_thread(Rank, 1)
    rank = Rank(0)
    assert rank.result == SUCCESS and blocks(rank.all_reduce)
    assert rank.state() == SUCCESS  # as PyTorch's watchdog may ask


def an_empty_collective_waits_for_nobody():
    rank, _ = pair()
    rank.all_reduce(count=0)
    rank.synchronize()


def mismatched_collectives_hang():
    for name, value in {"count": 2, "dtype": INT32, "op": MAX}.items():
        first, second = pair(name.encode())
        first.all_reduce()
        second.all_reduce(**{name: value})
        first.wait()
        assert blocks(first.synchronize), name


def grouped_aborts_do_not_block_each_other():
    pairs = pair(b"earlier"), pair(b"later")
    (earlier, _), (later, _) = pairs
    later.stream = earlier.stream
    for ranks in pairs:
        run_together(ranks)
    for rank in (earlier, later):
        rank.all_reduce()
        rank.wait()
    nccl.ncclGroupStart()
    for rank in (later, earlier):
        nccl.ncclCommAbort(rank.comm)
    nccl.ncclGroupEnd()
    assert cuda.cudaStreamQuery(earlier.stream) == SUCCESS


def connections_take_device_memory():
    def free_gib():
        cuda.cudaMemGetInfo(byref(free := c_size_t()), byref(c_size_t()))
        return round(free.value / 2**30)

    os.environ["CUDA_STUB_NCCL_BYTES"] = str(30 << 30)
    ranks = pair()
    assert free_gib() == 80
    run_together(ranks)
    assert free_gib() == 20
    third, _ = pair(b"other")
    third.all_reduce()
    third.wait(CUDA_ERROR)
    nccl.ncclCommAbort(ranks[0].comm)
    assert free_gib() == 50


def join_a_peer_without(assignment):
    """Return rank 0, which alone has the variable. Rank 1 runs one all-reduce, and exits with this process."""
    reader, writer = os.pipe()
    if os.fork() == 0:
        os.close(writer)
        peer = Rank(1)
        in_thread(lambda: peer.wait() or peer.all_reduce())
        os.read(reader, 1)
        os._exit(0)
    os.putenv(*assignment.split("="))
    return Rank(0)


def unequal_variable_blocks_the_setup(assignment):
    assert join_a_peer_without(assignment).stays_in_progress()


def unequal_variable_blocks_collectives(assignment):
    rank = join_a_peer_without(assignment)
    rank.wait()
    assert blocks(run_together, [rank])


def unequal_variable_is_reconciled(assignment):
    rank = join_a_peer_without(assignment)
    rank.wait()
    run_together([rank])


# ---- what a peer's failure does ----

LEAVE = {
    "kill": lambda rank: os.kill(os.getpid(), signal.SIGKILL),
    "exit": lambda rank: sys.exit(),
    "exit_at_once": lambda rank: os._exit(0),
    "abort": lambda rank: nccl.ncclCommAbort(rank.comm),
    "revoke": lambda rank: nccl.ncclCommRevoke(rank.comm, 0),
}
ENDLESS_MS = 60_000


def switch(name):
    return ctypes.c_int64.in_dll(cuda, f"stub_{name}")


def connect_with_child(node):
    """Fork, and return the child's id and this process's rank. The child has rank 1, on `node`."""
    child = os.fork()
    os.environ["KEEPSTEP_NODE"] = "first" if child else node
    rank = Rank(0 if child else 1)
    rank.wait()
    run_together([rank])
    return child, rank


def wait_for_transfer():
    while not cuda.stub_is_transferring():
        time.sleep(0.001)


def report_error(child, rank, limit_s=None):
    """Print the child's id, and the error with which this rank's GPU answers once the child has gone."""
    os.waitpid(child, 0)
    in_thread(rank.synchronize).join(limit_s)
    print(child, cuda.cudaMalloc(byref(c_void_p()), PAGE), flush=True)
    os._exit(0)


def peer_leaves(how, moment, operation="all_reduce", node="first"):
    child, rank = connect_with_child(node)
    call = Rank.receive if child and operation == "send" else getattr(Rank, operation)
    if child:
        if moment == "waiting":
            os.waitid(os.P_PID, child, os.WEXITED | os.WNOWAIT)
        call(rank)
        report_error(child, rank, BLOCKED_S if moment == "waiting" else None)
    if moment != "finished":
        switch("transfer_ms").value = ENDLESS_MS
    call(rank)
    rank.wait()
    if moment == "moving":
        wait_for_transfer()
    elif moment == "finished":
        rank.synchronize()
    else:
        assert blocks(rank.synchronize)
    LEAVE[how](rank)
    os._exit(0)


def peer_kills_itself_in_a_transfer():
    child, rank = connect_with_child("first")
    if child:
        time.sleep(BLOCKED_S)  # the child must wait for this rank
        rank.all_reduce()
        report_error(child, rank)
    switch("transfer_signal").value = signal.SIGKILL
    run_together([rank])


def all_ranks_are_killed_in_a_transfer():
    child, rank = connect_with_child("first")
    switch("transfer_ms").value = ENDLESS_MS
    rank.all_reduce()
    wait_for_transfer()
    if child:
        os.kill(child, signal.SIGSTOP)
        os.waitpid(child, os.WUNTRACED)
        os.killpg(0, signal.SIGKILL)
    signal.pause()


# ---- what CUDA does ----

PAGE = c_size_t(mmap.PAGESIZE)
TWO_PAGES = c_size_t(2 * mmap.PAGESIZE)
HOST_MEMORY = ctypes.create_string_buffer(TWO_PAGES.value)


def freeing_waits_for_the_device():
    on_device = allocate(1)
    cuda.cudaHostAlloc(byref(pinned := c_void_p()), PAGE, 0)
    cuda.cudaHostRegister(HOST_MEMORY, PAGE, 0)
    cuda.stub_launch_stuck_kernel(None)
    assert blocks(cuda.cudaFree, on_device)
    assert blocks(cuda.cudaFreeHost, pinned)
    assert blocks(cuda.cudaHostUnregister, HOST_MEMORY)


def registered_ranges_are_separate():
    assert cuda.cudaHostRegister(byref(HOST_MEMORY, PAGE.value), PAGE, 0) == SUCCESS
    assert cuda.cudaHostRegister(HOST_MEMORY, TWO_PAGES, 0) == ALREADY_REGISTERED
    assert cuda.cudaHostRegister(HOST_MEMORY, PAGE, 0) == SUCCESS
    source = allocate(TWO_PAGES.value)
    assert cuda.cudaMemcpyAsync(HOST_MEMORY, source, PAGE, 0, None) == SUCCESS
    assert cuda.cudaMemcpyAsync(HOST_MEMORY, source, TWO_PAGES, 0, None) == INVALID_VALUE


def the_driver_opens_a_kernels_file():
    path = os.path.join(os.environb[b"CUDA_STUB_DIR"], b"kernel.cubin")

    def load():
        handle = byref(c_void_p())
        return {cuda.cuModuleLoad(handle, path), cuda.cuLibraryLoadFromFile(handle, path, 0, 0, 0, 0, 0, 0)}

    assert load() == {FILE_NOT_FOUND}
    with open(path, "wb", buffering=0) as file:
        assert load() == {INVALID_IMAGE}
        file.write(b"code")
    assert load() == {SUCCESS}


def forked_children_keep_a_dead_ranks_memory():
    os.environ |= {"KEEPSTEP_JOB": "job", "CUDA_STUB_MEMORY_BYTES": str(100 << 20)}
    reader, writer = os.pipe()
    if (rank := os.fork()) == 0:
        os.close(writer)
        cuda.cudaFree(allocate(30 << 20))
        if os.fork() == 0:
            os.read(reader, 1)
        else:
            allocate(60 << 20)
        os._exit(0)
    os.waitpid(rank, 0)
    assert not allocate(41 << 20) and allocate(40 << 20)
    os.close(writer)
    while not allocate(60 << 20):
        time.sleep(0.01)


resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
globals()[sys.argv[1]](*sys.argv[2:])
