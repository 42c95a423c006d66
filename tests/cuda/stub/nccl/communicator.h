// An NCCL communicator whose ranks exchange messages through files in $CUDA_STUB_DIR.
#pragma once

#include <nccl.h>

#include <map>
#include <set>
#include <string>
#include <thread>

#include "../stub.h"

namespace stub {

// Both ends must ask for a connection with the same purpose.
struct Connection {
  int peer;
  std::string purpose;
  auto operator<=>(const Connection&) const = default;
};

}  // namespace stub

struct ncclComm {
  std::string prefix;  // of all its files
  int size = 0;
  int rank = 0;
  int gpu = 0;
  bool nonblocking = false;
  std::atomic<ncclResult_t> state{ncclInProgress};
  std::atomic<bool> aborted{false};  // or revoked
  stub::Tasks tasks;
  std::atomic<int> captured_operations{0};  // in graphs that still exist

  // connections.cpp
  bool connects_at_run_time = true;
  bool has_unequal_tuning = false;
  std::set<stub::Connection> connected;
  std::atomic<int64_t> buffer_bytes{0};

  // callers.cpp
  std::atomic<std::thread::id> caller;
  int call_depth = 0;
  std::atomic<std::thread::id> launcher;  // of a nonblocking launch that no query has seen finished
  std::atomic<int> running_jobs{0};
  std::atomic<bool> is_polled{false};
  std::atomic<bool> freed{false};  // the stub keeps the memory, to recognize later uses

  // Operations are matched between ranks by these sequence numbers.
  int64_t collectives = 0, splits = 0;
  std::map<int, int64_t> sends, receives;

  // These run on an operation's thread. Waiting for a missing peer ends only with an abort.
  void post(const std::string& tag, int peer, const char* data, size_t bytes);
  void post_as(int sender, const std::string& tag, int peer, const char* data, size_t bytes);
  void await_delivery(const std::string& tag, int peer);
  void receive(const std::string& tag, int peer, size_t bytes, std::function<void(const char*)> consume);
  void receive_into(const std::string& tag, int peer, char* target, size_t bytes);

  std::string path(const std::string& tag, int from, int to) const;
  void await(std::function<bool()> condition);
  ncclResult_t failure() const;  // why waiting on the host is futile, or ncclSuccess
};

namespace stub {

// callers.cpp
[[noreturn]] void violation(const std::string& rule);
ncclResult_t query_state(ncclComm_t comm);
ncclResult_t check_ready(ncclComm_t comm);  // an error unless the last call has succeeded

// While this exists, other threads may only query the communicator.
class ExclusiveCall {
 public:
  explicit ExclusiveCall(ncclComm_t comm);
  ExclusiveCall(const ExclusiveCall&) = delete;
  ~ExclusiveCall();

 private:
  ncclComm_t comm_;
};

// communicator.cpp
struct Operation {
  ncclComm_t comm;
  cudaStream_t stream;
  std::vector<Connection> connections;
  std::function<std::string()> next_tag;  // called for each run, since a graph repeats the operation
  std::function<void(const std::string& tag)> body;
  std::function<void(const std::string& tag)> spoil;  // runs instead of the rest of `body` after an abort
  int sender = -1, receiver = -1;                     // unless it is a collective
};

ncclResult_t begin_operation(ncclComm_t comm);  // if this succeeds, `launch` must follow
ncclResult_t launch(Operation operation);       // queues it on its stream, or holds it until the enclosing group ends

// connections.cpp
struct RankInfo {
  size_t gpu_hash;
  size_t tuning_hash;
  bool connects_at_run_time;
  bool has_cumem;
};

RankInfo describe_rank();
ncclResult_t set_up(ncclComm_t comm, const RankInfo& own);       // waits for all ranks
ncclResult_t connect(const std::vector<Operation>& operations);  // waits for the peers of new connections

}  // namespace stub
