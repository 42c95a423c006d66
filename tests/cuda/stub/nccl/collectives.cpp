// NCCL collectives and point-to-point operations. Reductions combine values in rank order.
#include <c10/util/BFloat16.h>
#include <c10/util/Half.h>

#include <cstring>
#include <mutex>

#include "communicator.h"

using namespace stub;

namespace {

constexpr int kAllRanks = -1;
constexpr size_t kLargeBytes = 1 << 20;
constexpr char kGarbage = 0x5a;  // control.py has the same value

// The factors of PREMUL_SUM, by operation. One on the device is read when the collective runs.
struct Factor {
  std::string value;
  const char* on_device = nullptr;
};
auto& mutex = immortal<std::mutex>();
auto& factors = immortal<std::map<int, Factor>>();
int last_operation = ncclNumOps;

// Folds the values of `rank` into `output`.
template <class T>
void accumulate(char* output, const char* input, size_t count, ncclRedOp_t op, int rank, int size) {
  for (size_t i = 0; i < count; i++) {
    T& total = reinterpret_cast<T*>(output)[i];
    T value = reinterpret_cast<const T*>(input)[i];
    if (rank == 0) total = value;
    else if (op == ncclProd) total = total * value;
    else if (op == ncclMax) total = std::max(total, value);
    else if (op == ncclMin) total = std::min(total, value);
    else total = total + value;
    if (op == ncclAvg && rank == size - 1) total = total / T(size);
  }
}

template <class T>
void multiply(char* values, size_t count, const char* factor) {
  for (T* value = reinterpret_cast<T*>(values); count--; value++) *value = *value * *reinterpret_cast<const T*>(factor);
}

struct DataType {
  size_t bytes;
  decltype(&accumulate<float>) reduce;
  decltype(&multiply<float>) scale;
};

template <class T>
constexpr DataType kType{sizeof(T), accumulate<T>, multiply<T>};

DataType describe(ncclDataType_t type) {
  switch (type) {
    case ncclInt8: return kType<int8_t>;
    case ncclUint8: return kType<uint8_t>;
    case ncclInt32: return kType<int32_t>;
    case ncclUint32: return kType<uint32_t>;
    case ncclInt64: return kType<int64_t>;
    case ncclUint64: return kType<uint64_t>;
    case ncclFloat16: return kType<c10::Half>;
    case ncclBfloat16: return kType<c10::BFloat16>;
    case ncclFloat32: return kType<float>;
    case ncclFloat64: return kType<double>;
    default: return {1, nullptr, nullptr};  // fp8 can be moved but not reduced
  }
}

// Every collective is one round in which each sender sends one block to each receiver.
struct Pattern {
  const char* name;
  int sender = kAllRanks;
  int receiver = kAllRanks;
  bool scatter = false;  // the input holds one block per receiver
  bool gather = false;   // the output holds one block per sender
  bool reduce = false;
  ncclRedOp_t op = ncclSum;
  bool uses_sends = false;  // NCCL builds it from sends and receives
};

bool includes(int ranks, int rank) { return ranks == kAllRanks || ranks == rank; }

// Each direction between two ranks connects at its first use, whatever NCCL_RUNTIME_CONNECT says.
Connection for_sends(int peer, int sender) { return {peer, "from" + std::to_string(sender)}; }

// NCCL connects an algorithm at its first use, and chooses it by the kind and size of the collective.
// The stub assumes the worst: each kind has its own, and one without a root has another for large blocks.
std::vector<Connection> connections(const Pattern& pattern, size_t bytes, ncclComm_t comm) {
  std::vector<Connection> needed;
  bool has_root = pattern.sender != kAllRanks || pattern.receiver != kAllRanks;
  std::string algorithm = std::string(pattern.name) + (!has_root && bytes >= kLargeBytes ? "-large" : "");
  for (int peer = 0; peer < comm->size; peer++) {
    if (pattern.uses_sends) {
      if (includes(pattern.receiver, peer)) needed.push_back(for_sends(peer, comm->rank));
      if (includes(pattern.receiver, comm->rank)) needed.push_back(for_sends(peer, peer));
    } else if (comm->connects_at_run_time) {
      needed.push_back({peer, algorithm});
    }
  }
  return needed;
}

// NCCL leaves a collective undefined if its ranks disagree. Here their tags differ, so it hangs.
std::string next_tag(const Pattern& pattern, ncclDataType_t type, ncclComm_t comm) {
  std::string tag = pattern.name + std::to_string(comm->collectives++);
  if (pattern.reduce) tag += "-" + std::to_string(type) + "-" + std::to_string(std::min(pattern.op, ncclNumOps));
  if (comm->has_unequal_tuning) tag += "-rank" + std::to_string(comm->rank);
  return tag;
}

Factor factor_of(ncclRedOp_t op) {
  std::lock_guard lock(mutex);
  return op < ncclNumOps ? Factor{} : factors.at(op);
}

ncclResult_t collective(Pattern pattern, const void* input, void* output, size_t count, ncclDataType_t type,
                        ncclComm_t comm, cudaStream_t stream) {
  DataType element = describe(type);
  if (!comm || (pattern.reduce && !element.reduce)) return ncclInvalidArgument;
  if (!count) return check_ready(comm);  // NCCL discards it, so it neither connects nor waits for anybody
  TRY(begin_operation(comm));
  auto new_tag = [=] { return next_tag(pattern, type, comm); };
  size_t bytes = count * element.bytes;
  char *source = stub_host_address(input), *target = stub_host_address(output);
  Factor factor = factor_of(pattern.op);
  auto sends = [=](int from, int to) { return includes(pattern.sender, from) && includes(pattern.receiver, to); };
  // An aborted kernel skips its copies, but still lets its peers advance, as if all senders had delivered.
  auto spoil = [=](const std::string& tag) {
    std::string garbage(bytes, kGarbage);
    if (includes(pattern.receiver, comm->rank) && pattern.sender != comm->rank)
      memset(target, kGarbage, bytes * (pattern.gather ? comm->size : 1));
    for (int from = 0; from < comm->size; from++)
      for (int to = 0; to < comm->size; to++)
        if (sends(from, to) && to != comm->rank && to != from) comm->post_as(from, tag, to, garbage.data(), bytes);
  };
  auto body = [=](const std::string& tag) {
    for (int peer = 0; peer < comm->size; peer++) {
      if (!sends(comm->rank, peer)) continue;
      const char* block = source + (pattern.scatter ? peer * bytes : 0);
      std::string scaled;
      if (pattern.op >= ncclNumOps) {
        block = scaled.assign(block, bytes).data();
        element.scale(scaled.data(), count, factor.on_device ? factor.on_device : factor.value.data());
      }
      comm->post(tag, peer, block, bytes);
    }
    for (int peer = 0; peer < comm->size; peer++) {
      if (!sends(peer, comm->rank)) continue;
      auto fold = [&](const char* block) { element.reduce(target, block, count, pattern.op, peer, comm->size); };
      if (pattern.reduce) comm->receive(tag, peer, bytes, fold);
      else comm->receive_into(tag, peer, target + (pattern.gather ? peer * bytes : 0), bytes);
    }
    for (int peer = 0; peer < comm->size; peer++)
      if (!sends(peer, comm->rank)) comm->await_delivery(tag, peer);
  };
  return launch({comm, stream, connections(pattern, bytes, comm), new_tag, body, spoil});
}

}  // namespace

extern "C" {

ncclResult_t ncclRedOpCreatePreMulSum(ncclRedOp_t* op, void* scalar, ncclDataType_t type,
                                      ncclScalarResidence_t residence, ncclComm_t) {
  std::lock_guard lock(mutex);
  Factor& factor = factors[*op = ncclRedOp_t(++last_operation)];
  if (residence == ncclScalarDevice) factor.on_device = stub_host_address(scalar);
  else factor.value.assign(static_cast<char*>(scalar), describe(type).bytes);
  return ncclSuccess;
}

ncclResult_t ncclRedOpDestroy(ncclRedOp_t op, ncclComm_t) {
  std::lock_guard lock(mutex);
  return factors.erase(op) ? ncclSuccess : ncclInvalidArgument;
}

ncclResult_t ncclAllReduce(const void* input, void* output, size_t count, ncclDataType_t type, ncclRedOp_t op,
                           ncclComm_t comm, cudaStream_t stream) {
  return collective({.name = "allreduce", .reduce = true, .op = op}, input, output, count, type, comm, stream);
}

ncclResult_t ncclReduce(const void* input, void* output, size_t count, ncclDataType_t type, ncclRedOp_t op, int root,
                        ncclComm_t comm, cudaStream_t stream) {
  Pattern pattern{.name = "reduce", .receiver = root, .reduce = true, .op = op};
  return collective(pattern, input, output, count, type, comm, stream);
}

ncclResult_t ncclReduceScatter(const void* input, void* output, size_t count, ncclDataType_t type, ncclRedOp_t op,
                               ncclComm_t comm, cudaStream_t stream) {
  Pattern pattern{.name = "reducescatter", .scatter = true, .reduce = true, .op = op};
  return collective(pattern, input, output, count, type, comm, stream);
}

ncclResult_t ncclAllGather(const void* input, void* output, size_t count, ncclDataType_t type, ncclComm_t comm,
                           cudaStream_t stream) {
  return collective({.name = "allgather", .gather = true}, input, output, count, type, comm, stream);
}

ncclResult_t ncclGather(const void* input, void* output, size_t count, ncclDataType_t type, int root,
                        ncclComm_t comm, cudaStream_t stream) {
  Pattern pattern{.name = "gather", .receiver = root, .gather = true, .uses_sends = true};
  return collective(pattern, input, output, count, type, comm, stream);
}

ncclResult_t ncclAlltoAll(const void* input, void* output, size_t count, ncclDataType_t type, ncclComm_t comm,
                          cudaStream_t stream) {
  Pattern pattern{.name = "alltoall", .scatter = true, .gather = true, .uses_sends = true};
  return collective(pattern, input, output, count, type, comm, stream);
}

ncclResult_t ncclBroadcast(const void* input, void* output, size_t count, ncclDataType_t type, int root,
                           ncclComm_t comm, cudaStream_t stream) {
  return collective({.name = "broadcast", .sender = root}, input, output, count, type, comm, stream);
}

ncclResult_t ncclBcast(void* buffer, size_t count, ncclDataType_t type, int root, ncclComm_t comm,
                       cudaStream_t stream) {
  return ncclBroadcast(buffer, buffer, count, type, root, comm, stream);
}

// A send blocks its stream until the matching receive has run, so an exchange must be grouped.
ncclResult_t ncclSend(const void* input, size_t count, ncclDataType_t type, int peer, ncclComm_t comm,
                      cudaStream_t stream) {
  TRY(begin_operation(comm));
  auto new_tag = [=] { return "send" + std::to_string(comm->sends[peer]++); };
  size_t bytes = count * describe(type).bytes;
  auto body = [=](const std::string& tag) {
    comm->post(tag, peer, stub_host_address(input), bytes);
    comm->await_delivery(tag, peer);
  };
  auto spoil = [=](const std::string& tag) { comm->post(tag, peer, std::string(bytes, kGarbage).data(), bytes); };
  return launch({comm, stream, {for_sends(peer, comm->rank)}, new_tag, body, spoil, comm->rank, peer});
}

ncclResult_t ncclRecv(void* output, size_t count, ncclDataType_t type, int peer, ncclComm_t comm,
                      cudaStream_t stream) {
  TRY(begin_operation(comm));
  auto new_tag = [=] { return "send" + std::to_string(comm->receives[peer]++); };
  size_t bytes = count * describe(type).bytes;
  char* target = stub_host_address(output);
  auto body = [=](const std::string& tag) { comm->receive_into(tag, peer, target, bytes); };
  auto spoil = [=](const std::string&) { memset(target, kGarbage, bytes); };
  return launch({comm, stream, {for_sends(peer, peer)}, new_tag, body, spoil, peer, comm->rank});
}

}  // extern "C"
