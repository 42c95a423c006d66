// What ranks do together on the host: the setup of a communicator, and the connections that a launch adds.
#include <filesystem>

#include "communicator.h"

namespace stub {
namespace {

// Each rank plans its kernels from its own values. NCCL does reconcile NCCL_NVLS_ENABLE and NCCL_CUMEM_ENABLE.
constexpr const char* kTuningVariables[] = {"NCCL_ALGO", "NCCL_PROTO", "NCCL_BUFFSIZE", "NCCL_MIN_NCHANNELS",
                                            "NCCL_MAX_NCHANNELS"};

// A test that sets the size of the GPU counts on all of it, so the buffers then take nothing by default.
ncclResult_t allocate_buffers(ncclComm_t comm) {
  static const int64_t bytes = [] {
    if (const char* value = getenv("CUDA_STUB_NCCL_BYTES")) return atoll(value);
    return getenv("CUDA_STUB_MEMORY_BYTES") ? 0 : 384ll << 20;
  }();
  if (comm->size == 1 || comm->buffer_bytes) return ncclSuccess;
  if (bytes > free_bytes()) return ncclUnhandledCudaError;
  comm->buffer_bytes = bytes;
  stub_nccl_bytes += bytes;
  return ncclSuccess;
}

}  // namespace

RankInfo describe_rank() {
  // NCCL reads its numeric variables once in each process.
  static const bool connects_at_run_time = variable("NCCL_RUNTIME_CONNECT") != "0";
  static const bool has_cumem = variable("NCCL_CUMEM_ENABLE") != "0";
  std::string tuning;
  for (const char* name : kTuningVariables) tuning += variable(name) + "\n";
  static const auto& named_host = immortal<std::string>() = variable("NCCL_HOSTID");
  std::string host = named_host.empty() ? variable("KEEPSTEP_NODE") : named_host;
  std::hash<std::string> hash;
  return {.gpu_hash = hash(std::to_string(physical_device()) + " " + host),
          .tuning_hash = hash(tuning),
          .connects_at_run_time = connects_at_run_time,
          .has_cumem = has_cumem};
}

ncclResult_t set_up(ncclComm_t comm, const RankInfo& own) {
  // NCCL initializes device memory on a stream of its own, and waits for that.
  Tasks earlier = hardware_queue();
  comm->await([&] { return all_done(earlier); });

  std::vector<RankInfo> ranks(comm->size);
  std::set<size_t> gpus;
  for (int peer = 0; peer < comm->size; peer++)
    comm->post("init", peer, reinterpret_cast<const char*>(&own), sizeof own);
  for (int peer = 0; peer < comm->size; peer++) {
    comm->receive_into("init", peer, reinterpret_cast<char*>(&ranks[peer]), sizeof own);
    gpus.insert(ranks[peer].gpu_hash);
  }
  if (std::ssize(gpus) < comm->size) return ncclInvalidUsage;

  auto differs = [&](auto field) { return std::ranges::count(ranks, own.*field, field) < comm->size; };
  bool has_cumem = std::ranges::all_of(ranks, &RankInfo::has_cumem);
  if (has_cumem && differs(&RankInfo::connects_at_run_time)) {
    fputs("CUDA stub: the ranks differ in NCCL_RUNTIME_CONNECT, so their setup never ends\n", stderr);
    comm->await([] { return false; });
  }
  if (differs(&RankInfo::tuning_hash)) {
    fputs("CUDA stub: the ranks differ in NCCL's tuning variables, so their collectives never end\n", stderr);
    comm->has_unequal_tuning = true;
  }
  comm->connects_at_run_time = has_cumem && own.connects_at_run_time;
  return comm->connects_at_run_time ? ncclSuccess : allocate_buffers(comm);
}

// All handshakes are sent before any is awaited, so the order of the operations in a group does not matter.
ncclResult_t connect(const std::vector<Operation>& operations) {
  std::vector<std::pair<ncclComm_t, std::string>> answers;
  for (auto& operation : operations) {
    ncclComm_t comm = operation.comm;
    for (auto& connection : operation.connections) {
      if (connection.peer == comm->rank || !comm->connected.insert(connection).second) continue;
      TRY(allocate_buffers(comm));
      std::string tag = "connect-" + connection.purpose;
      comm->post(tag, connection.peer, nullptr, 0);
      answers.emplace_back(comm, comm->path(tag, connection.peer, comm->rank));
    }
  }
  for (auto& [comm, path] : answers) {
    ncclResult_t failure = ncclSuccess;
    poll_until([&] { return (failure = comm->failure()) || std::filesystem::remove(path); });
    TRY(failure);
  }
  return ncclSuccess;
}

}  // namespace stub
