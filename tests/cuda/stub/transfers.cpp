// The ranks of a transfer share a record, which is a mapped file in $CUDA_STUB_PEER_FAULTS. That of a fault stays.
//
// A rank that exits or aborts records its fault itself. A rank that a signal has killed is found by its peers.
#include "transfers.h"

#include <fcntl.h>
#include <signal.h>
#include <sys/mman.h>
#include <sys/syscall.h>

#include <chrono>
#include <cstring>
#include <mutex>
#include <set>
#include <span>
#include <system_error>

#include "stub.h"

Variable stub_transfer_ms, stub_transfer_signal;

namespace stub {

// peer_faults.py reads these three structures.
struct alignas(4) Outcome {
  Stage stage;
  int16_t culprit;  // of a fault, by position
};

struct Member {
  int32_t pid;
  int32_t gpu;
  int64_t duration_ms;
  char node[64];
};

struct TransferRecord {
  std::atomic<Outcome> outcome;
  std::atomic<int32_t> arrived;
  std::atomic<int64_t> left;
  std::atomic<int64_t> end_ms;
  Member members[];
};

namespace {

constexpr int64_t kDefaultMs = 10;
constexpr int64_t kUntilKilledMs = 3'600'000;

auto& mutex = immortal<std::mutex>();
auto& transfers = immortal<std::set<Transfer*>>();
std::atomic<pid_t> owner;  // of these, since a forked child has none of its parent's threads
std::atomic<bool> is_exiting;

int64_t now_ms() {
  using namespace std::chrono;
  return duration_cast<milliseconds>(steady_clock::now().time_since_epoch()).count();
}

int64_t duration_ms() {
  if (stub_transfer_ms) return stub_transfer_ms;
  const char* value = getenv("CUDA_STUB_TRANSFER_MS");
  return value ? atoll(value) : kDefaultMs;
}

size_t record_bytes(int size) { return sizeof(TransferRecord) + size * sizeof(Member); }

bool advance(TransferRecord* record, Stage from, Stage to, int culprit = 0) {
  Outcome expected{from, 0};
  return record->outcome.compare_exchange_strong(expected, {to, int16_t(culprit)});
}

void interrupt_for_exit() {
  if (owner != getpid()) return;
  is_exiting = true;
  std::lock_guard lock(mutex);
  for (auto transfer : transfers) transfer->interrupt(Stage::kExit);
}

[[gnu::destructor]] void after_exit_handlers() { interrupt_for_exit(); }

}  // namespace

Transfer::Transfer(const void* communicator, const std::string& name, int size, int position, int gpu)
    : communicator(communicator), size_(size), position_(position), gpu_(gpu) {
  std::string folder = variable("CUDA_STUB_PEER_FAULTS");
  if (folder.empty() || size < 2) return;
  path_ = folder + "/transfer-" + name;
  int file = open(path_.c_str(), O_RDWR | O_CREAT | O_CLOEXEC, 0666);
  if (file < 0 || ftruncate(file, record_bytes(size))) throw std::system_error(errno, std::generic_category(), path_);
  record_ = static_cast<TransferRecord*>(mmap(nullptr, record_bytes(size), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0));
  close(file);
  owner = getpid();
  std::lock_guard lock(mutex);
  transfers.insert(this);
}

// A kernel that its own GPU's error has ended leaves the memory in place, so its peers only stand still.
Transfer::~Transfer() {
  if (!record_) return;
  {
    std::lock_guard lock(mutex);
    transfers.erase(this);
  }
  interrupt(Stage::kAbandoned);
  if (++record_->left == size_ && record_->outcome.load().stage <= Stage::kAbandoned) unlink(path_.c_str());
  munmap(record_, record_bytes(size_));
}

void Transfer::arrive() {
  if (!record_) return;
  if (is_exiting) return interrupt(Stage::kAbandoned);
  signal_ = stub_transfer_signal;
  Member& own = record_->members[position_];
  own = {.pid = getpid(), .gpu = gpu_, .duration_ms = signal_ ? kUntilKilledMs : duration_ms()};
  variable("KEEPSTEP_NODE").copy(own.node, sizeof own.node - 1);
  if (++record_->arrived < size_) return;

  int64_t longest_ms = 0;
  for (int position = 0; position < size_; position++) {
    const Member& member = record_->members[position];
    if (is_dead(member.pid)) return interrupt(Stage::kAbandoned);  // it died while the operation stood still
    if (has_neighbor(position)) longest_ms = std::max(longest_ms, member.duration_ms);
  }
  record_->end_ms = now_ms() + longest_ms;
  advance(record_, Stage::kWaiting, Stage::kMoving);
}

// The time comes first. A thread that has not run for a while cannot tell when a peer died, and must invent no fault.
bool Transfer::is_over() {
  if (!record_) return true;
  if (record_->outcome.load().stage == Stage::kMoving) {
    if (signal_ && has_neighbor(position_)) kill(getpid(), signal_);
    for (int position = 0; position < size_; position++)
      if (is_dead(record_->members[position].pid) || is_due()) end_moving(Stage::kSignal, position);
  }
  Outcome outcome = record_->outcome;
  bool is_hit = outcome.stage > Stage::kAbandoned && outcome.culprit != position_ &&
                !strcmp(record_->members[outcome.culprit].node, record_->members[position_].node);
  if (int64_t none = cudaSuccess; is_hit) stub_cuda_error.compare_exchange_strong(none, cudaErrorContained);
  return outcome.stage > Stage::kMoving;
}

bool Transfer::is_moving() const {
  return record_->outcome.load().stage == Stage::kMoving && has_neighbor(position_) && !is_due();
}

void Transfer::interrupt(Stage cause) {
  if (!advance(record_, Stage::kWaiting, Stage::kAbandoned))
    end_moving(stub_cuda_error ? Stage::kAbandoned : cause, position_);
}

// Only the GPUs of one node share NVLink.
bool Transfer::has_neighbor(int position) const {
  auto shares_node = [&](const Member& other) { return !strcmp(other.node, record_->members[position].node); };
  return std::ranges::count_if(std::span(record_->members, size_), shares_node) > 1;
}

bool Transfer::is_due() const { return now_ms() >= record_->end_ms; }

void Transfer::end_moving(Stage cause, int position) {
  Stage stage = is_due() ? Stage::kFinished : has_neighbor(position) ? cause : Stage::kAbandoned;
  advance(record_, Stage::kMoving, stage, position);
}

void abort_transfers(const void* communicator) {
  if (owner != getpid()) return;
  std::lock_guard lock(mutex);
  for (auto transfer : transfers)
    if (transfer->communicator == communicator) transfer->interrupt(Stage::kAbort);
}

}  // namespace stub

using namespace stub;

extern "C" {

int stub_is_transferring() {
  std::lock_guard lock(mutex);
  return std::ranges::any_of(transfers, &Transfer::is_moving);
}

// Replaces the C library's function, which runs no destructors.
void _exit(int status) {
  interrupt_for_exit();
  for (;;) syscall(SYS_exit_group, status);
}

}  // extern "C"
