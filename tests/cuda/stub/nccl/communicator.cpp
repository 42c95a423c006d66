// The life of an NCCL communicator, its errors, groups and the file transport.
#include "communicator.h"

#include <dlfcn.h>
#include <fcntl.h>
#include <sys/mman.h>

#include <cstring>
#include <filesystem>
#include <fstream>
#include <list>
#include <mutex>
#include <random>
#include <set>
#include <thread>
#include <utility>

#include "../transfers.h"

using namespace stub;
namespace fs = std::filesystem;

namespace {

struct Aborted {};  // unwinds an operation

auto& mutex = immortal<std::mutex>();  // guards the list, and each communicator's tasks
auto& communicators = immortal<std::vector<ncclComm_t>>();
thread_local int group_depth = 0;

// What a thread has called since its outermost ncclGroupStart.
struct Group {
  std::vector<Operation> operations;
  std::list<ExclusiveCall> calls;
  std::vector<ncclComm_t> aborted;
};
thread_local Group group;

// NCCL hands the setup and each launch of a nonblocking communicator to a new thread, and returns ncclInProgress.
ncclResult_t start_job(const std::set<ncclComm_t>& members, std::function<ncclResult_t()> job) {
  for (auto comm : members) {
    ncclResult_t expected = ncclSuccess;
    comm->state.compare_exchange_strong(expected, ncclInProgress);
    comm->running_jobs++;
    if (comm->nonblocking) comm->launcher = std::this_thread::get_id();
  }
  std::thread([members, job = std::move(job), device = current_device()] {
    cudaSetDevice(device);
    ncclResult_t result;
    try {
      result = job();
    } catch (Aborted) {
      result = (*members.begin())->failure();
    }
    for (auto comm : members) {
      ncclResult_t expected = ncclInProgress;
      comm->state.compare_exchange_strong(expected, result);
      comm->running_jobs--;
    }
  }).detach();
  return ncclInProgress;
}

Transfer transfer_of(const Operation& operation, const std::string& tag) {
  ncclComm_t comm = operation.comm;
  std::string name = fs::path(comm->path(tag, operation.sender, operation.receiver)).filename();
  if (operation.sender < 0) return {comm, name, comm->size, comm->rank, comm->gpu};
  return {comm, name, operation.sender == operation.receiver ? 1 : 2, comm->rank == operation.receiver, comm->gpu};
}

void execute(const Operation& operation, const std::string& tag, int64_t latency_ms) try {
  Transfer transfer = transfer_of(operation, tag);
  auto due = std::chrono::steady_clock::now() + std::chrono::milliseconds(latency_ms);
  bool is_lost = stub_lose_operation.exchange(0);
  operation.comm->await([&] { return !is_lost && std::chrono::steady_clock::now() >= due; });
  if (stub_collective_cuda_error) {
    stub_cuda_error = stub_collective_cuda_error.load();
    return;
  }
  transfer.arrive();
  poll_until([&] { return transfer.is_over() || stub_cuda_error; });
  if (!stub_cuda_error) operation.body(tag);
} catch (Aborted) {
  if (!stub_cuda_error) operation.spoil(tag);
}

// The operations of a group progress concurrently, after earlier work on any of their streams or communicators.
void enqueue(const std::vector<Operation>& group) {
  std::lock_guard lock(mutex);
  Tasks earlier, started;
  for (auto& operation : group) {
    merge(earlier, pending(operation.stream));
    merge(earlier, operation.comm->tasks);
  }
  if (has_one_queue()) {
    append(group[0].stream, earlier);
    earlier = submit(group[0].stream);
  }
  int64_t latency_ms = stub_collective_ms;
  for (auto& operation : group)
    started.push_back(start_after(earlier, std::bind(execute, operation, operation.next_tag(), latency_ms)));
  for (auto& operation : group) {
    append(operation.stream, started);
    merge(operation.comm->tasks, started);
  }
}

// A captured group is one node, which refers to its communicators until the graph is destroyed.
ncclResult_t capture(std::vector<Operation> group) {
  for (auto& operation : group) operation.comm->captured_operations++;
  std::shared_ptr<void> references(nullptr, [group](void*) {
    for (auto& operation : group) operation.comm->captured_operations--;
  });
  auto node = [group, references](cudaStream_t stream) mutable {
    for (auto& operation : group) operation.stream = stream;
    stub_nccl_operations += group.size();
    enqueue(group);
    return cudaSuccess;
  };
  return capture_node(group[0].stream, node) == cudaSuccess ? ncclSuccess : ncclUnhandledCudaError;
}

// Like NCCL's commDestroySync, waits until no graph and no stream has an operation of the communicator.
void drain(ncclComm_t comm) {
  poll_until([&] { return !comm->captured_operations; });
  poll_until([&] {
    std::lock_guard lock(mutex);
    return all_done(comm->tasks) || stub_cuda_error;
  });
}

ncclResult_t connect_and_enqueue(const std::vector<Operation>& operations) {
  TRY(connect(operations));
  poll_until([&] { return !stub_launch_blocks || operations[0].comm->aborted; });
  auto captured = std::ranges::count_if(operations, stub_is_capturing, &Operation::stream);
  if (captured) return captured == std::ssize(operations) ? capture(operations) : ncclInvalidUsage;
  enqueue(operations);
  return ncclSuccess;
}

ncclResult_t launch_group() {
  Group ended = std::exchange(group, {});
  for (auto comm : ended.aborted) drain(comm);
  if (ended.operations.empty()) return ncclSuccess;
  std::set<ncclComm_t> deferring;
  for (auto& operation : ended.operations)
    if (operation.comm->nonblocking) deferring.insert(operation.comm);
  if (deferring.empty()) return connect_and_enqueue(ended.operations);
  return start_job(deferring, [operations = std::move(ended.operations)] {
    std::this_thread::sleep_for(std::chrono::microseconds(200));
    return connect_and_enqueue(operations);
  });
}

}  // namespace

std::string ncclComm::path(const std::string& tag, int from, int to) const {
  return prefix + "." + tag + "." + std::to_string(from) + "to" + std::to_string(to);
}

// After an asynchronous error, operations make no progress until the communicator is aborted.
void ncclComm::await(std::function<bool()> condition) {
  poll_until([&] {
    if (aborted || stub_cuda_error) throw Aborted{};
    ncclResult_t now = state;
    return (now == ncclSuccess || now == ncclInProgress) && condition();
  });
}

ncclResult_t ncclComm::failure() const {
  if (stub_cuda_error) return ncclUnhandledCudaError;
  if (aborted) return ncclInternalError;
  ncclResult_t now = state;
  return now == ncclInProgress ? ncclSuccess : now;
}

void ncclComm::post(const std::string& tag, int peer, const char* data, size_t bytes) {
  post_as(rank, tag, peer, data, bytes);
}

void ncclComm::post_as(int sender, const std::string& tag, int peer, const char* data, size_t bytes) {
  std::string name = path(tag, sender, peer), partial = name + ".partial" + std::to_string(rank);
  std::ofstream file(partial, std::ios::binary);
  file.write(data, bytes);
  file.close();
  if (!file || rename(partial.c_str(), name.c_str())) state = ncclSystemError;
}

void ncclComm::await_delivery(const std::string& tag, int peer) {
  await([&] { return !fs::exists(path(tag, rank, peer)); });
}

// NCCL leaves mismatched sizes undefined; here they hang.
void ncclComm::receive(const std::string& tag, int peer, size_t bytes, std::function<void(const char*)> consume) {
  std::string name = path(tag, peer, rank);
  await([&] { return fs::exists(name) && fs::file_size(name) == bytes; });
  if (bytes) {
    int file = open(name.c_str(), O_RDONLY | O_CLOEXEC);
    void* data = mmap(nullptr, bytes, PROT_READ, MAP_PRIVATE, file, 0);
    if (data == MAP_FAILED) throw std::system_error(errno, std::generic_category(), name);
    close(file);
    consume(static_cast<char*>(data));
    munmap(data, bytes);
  }
  fs::remove(name);
}

void ncclComm::receive_into(const std::string& tag, int peer, char* target, size_t bytes) {
  receive(tag, peer, bytes, [&](const char* data) { memcpy(target, data, bytes); });
}

ncclResult_t stub::begin_operation(ncclComm_t comm) {
  if (!comm) return ncclInvalidArgument;
  ExclusiveCall call(comm);
  if (stub_cuda_error) return ncclUnhandledCudaError;
  if (comm->aborted) return ncclInvalidUsage;
  TRY(check_ready(comm));
  group.calls.emplace_back(comm);
  return ncclSuccess;
}

ncclResult_t stub::launch(Operation operation) {
  stub_nccl_operations += !stub_is_capturing(operation.stream);
  group.operations.push_back(std::move(operation));
  return group_depth ? ncclSuccess : launch_group();
}

extern "C" {

// Called for every NCCL function that the stub does not define; see build.py.
int stub_unsupported_nccl(const char* name) {
  fprintf(stderr, "CUDA stub: %s is not implemented\n", name);
  return ncclInternalError;
}

void stub_fail_communicators(ncclResult_t error) {
  std::lock_guard lock(mutex);
  for (auto comm : communicators) comm->state = error;
}

ncclResult_t ncclGetUniqueId(ncclUniqueId* id) {
  *id = {};
  snprintf(id->internal, sizeof id->internal, "%d-%08x", getpid(), std::random_device{}());
  return ncclSuccess;
}

ncclResult_t ncclCommInitRankConfig(ncclComm_t* handle, int size, ncclUniqueId id, int rank, ncclConfig_t* config) {
  if (use_context()) return ncclUnhandledCudaError;
  if (rank < 0 || rank >= size) return ncclInvalidArgument;
  const char* directory = getenv("CUDA_STUB_DIR");
  if (!directory) return ncclSystemError;
  ncclComm_t comm = *handle = new ncclComm;
  comm->prefix = fs::path(directory) / id.internal;
  comm->size = size;
  comm->rank = rank;
  comm->gpu = physical_device();
  static const auto& forced = immortal<std::string>() = variable("NCCL_COMM_BLOCKING");  // overrides the caller
  comm->nonblocking = forced.empty() ? config && config->blocking == 0 : forced == "0";
  {
    std::lock_guard lock(mutex);
    communicators.push_back(comm);
  }
  start_job({comm}, std::bind(set_up, comm, describe_rank()));
  if (comm->nonblocking) return ncclInProgress;
  poll_until([&] { return comm->state != ncclInProgress; });
  return comm->state;
}

ncclResult_t ncclCommInitRank(ncclComm_t* handle, int size, ncclUniqueId id, int rank) {
  return ncclCommInitRankConfig(handle, size, id, rank, nullptr);
}

// All ranks pass the same identifiers in the same order, so the first one is enough.
ncclResult_t ncclCommInitRankScalable(ncclComm_t* handle, int size, int rank, int count, ncclUniqueId* ids,
                                      ncclConfig_t* config) {
  return count < 1 ? ncclInvalidArgument : ncclCommInitRankConfig(handle, size, ids[0], rank, config);
}

// Ranks of one color form a communicator, ordered by their keys and then by their ranks in the parent.
ncclResult_t ncclCommSplit(ncclComm_t parent, int color, int key, ncclComm_t* handle, ncclConfig_t* config) try {
  ExclusiveCall call(parent);
  TRY(check_ready(parent));
  struct Choice {
    int color, key;
    ncclUniqueId id;
  } own{color, key, {}}, other;
  ncclGetUniqueId(&own.id);
  std::string tag = "split" + std::to_string(parent->splits++);
  for (int peer = 0; peer < parent->size; peer++) parent->post(tag, peer, reinterpret_cast<char*>(&own), sizeof own);
  std::map<std::pair<int, int>, ncclUniqueId> members;
  for (int peer = 0; peer < parent->size; peer++) {
    parent->receive_into(tag, peer, reinterpret_cast<char*>(&other), sizeof other);
    if (other.color == color) members[{other.key, peer}] = other.id;
  }
  *handle = nullptr;
  if (color == NCCL_SPLIT_NOCOLOR) return ncclSuccess;
  int rank = std::distance(members.begin(), members.find({key, parent->rank}));
  return ncclCommInitRankConfig(handle, members.size(), members.begin()->second, rank, config);
} catch (Aborted) {
  return ncclInternalError;
}

// Registration only makes transfers faster.
ncclResult_t ncclCommRegister(const ncclComm_t, void* buffer, size_t, void** handle) {
  *handle = buffer;
  return ncclSuccess;
}

ncclResult_t ncclCommDeregister(const ncclComm_t, void*) { return ncclSuccess; }

ncclResult_t ncclCommGetAsyncError(ncclComm_t comm, ncclResult_t* state) {
  if (!comm) return ncclInvalidArgument;
  *state = query_state(comm);
  return ncclSuccess;
}

// Ends setup and all unfinished operations on this rank. Peers are not notified, but may get garbage.
// It waits until the operations have left their streams. In a group, ncclGroupEnd does that.
ncclResult_t ncclCommAbort(ncclComm_t comm) {
  if (!comm) return ncclSuccess;  // PyTorch passes null when it aborts a communicator twice
  ExclusiveCall call(comm);
  comm->freed = true;
  comm->aborted = true;
  abort_transfers(comm);
  poll_until([&] { return !comm->running_jobs; });
  stub_nccl_bytes -= comm->buffer_bytes.exchange(0);
  if (stub_abort_waits) group.aborted.push_back(comm);
  return group_depth ? ncclSuccess : launch_group();
}

// Ends all unfinished operations like an abort, but the handle stays valid.
ncclResult_t ncclCommRevoke(ncclComm_t comm, int flags) {
  if (!comm || flags) return ncclInvalidArgument;
  ExclusiveCall call(comm);
  // NCCL frees the launch's job here, but keeps the pointer to it.
  if (comm->launcher != std::thread::id()) violation("a communicator was revoked during a launch");
  comm->aborted = true;
  abort_transfers(comm);
  return ncclSuccess;
}

ncclResult_t ncclCommFinalize(ncclComm_t comm) {
  if (!comm) return ncclSuccess;
  ExclusiveCall call(comm);
  if (!comm->aborted) TRY(check_ready(comm));
  drain(comm);
  return ncclSuccess;
}

ncclResult_t ncclCommDestroy(ncclComm_t comm) {
  TRY(ncclCommFinalize(comm));
  return ncclCommAbort(comm);
}

ncclResult_t ncclCommCount(ncclComm_t comm, int* size) {
  TRY(check_ready(comm));
  *size = comm->size;
  return ncclSuccess;
}

ncclResult_t ncclCommUserRank(ncclComm_t comm, int* rank) {
  TRY(check_ready(comm));
  *rank = comm->rank;
  return ncclSuccess;
}

ncclResult_t ncclGetVersion(int* version) {
  *version = NCCL_VERSION_CODE;
  return ncclSuccess;
}

// NVIDIA's own implementation works without a GPU. build.py defines its path.
const char* ncclGetErrorString(ncclResult_t result) {
  static void* original = dlsym(dlopen(REAL_NCCL, RTLD_LAZY), __func__);
  return reinterpret_cast<decltype(&ncclGetErrorString)>(original)(result);
}

const char* ncclGetLastError(ncclComm_t) { return ""; }

ncclResult_t ncclGroupStart() {
  group_depth++;
  return ncclSuccess;
}

ncclResult_t ncclGroupEnd() {
  if (!group_depth) return ncclInvalidUsage;
  return --group_depth ? ncclSuccess : launch_group();
}

}  // extern "C"
