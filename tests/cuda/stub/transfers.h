// Faults of peers: a rank that dies, exits or aborts while data moves over NVLink breaks the contexts of its peers.
#pragma once

#include <string>

namespace stub {

// peer_faults.py has the same values. The last three are faults.
enum class Stage : int16_t { kWaiting, kMoving, kFinished, kAbandoned, kSignal, kExit, kAbort };

struct TransferRecord;

// One rank's part in an operation. Its data moves for a while, from the moment at which the last rank has arrived.
// Without CUDA_STUB_PEER_FAULTS, it is over from the start.
class Transfer {
 public:
  Transfer(const void* communicator, const std::string& name, int size, int position, int gpu);
  Transfer(const Transfer&) = delete;
  ~Transfer();

  void arrive();
  bool is_over();  // advances it, and sets the CUDA error if a peer on this node has caused a fault
  bool is_moving() const;
  void interrupt(Stage cause);

  const void* const communicator;

 private:
  bool has_neighbor(int position) const;
  bool is_due() const;
  void end_moving(Stage cause, int position);

  std::string path_;
  int size_;
  int position_;
  int gpu_;
  int signal_ = 0;  // which this process sends itself once the data moves
  TransferRecord* record_ = nullptr;
};

void abort_transfers(const void* communicator);

}  // namespace stub
