// Declarations shared by the parts of the CUDA and NCCL stub.
#pragma once

#include <cuda_runtime_api.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <filesystem>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

// Switches and counters. control.py documents them and accesses them by name.
using Variable = std::atomic<int64_t>;
extern "C" {
extern Variable stub_collective_ms, stub_copy_ms, stub_spin, stub_abort_waits, stub_launch_blocks;
extern Variable stub_cuda_error, stub_collective_cuda_error, stub_lose_operation;
extern Variable stub_failing_kernel, stub_nccl_bytes, stub_captured, stub_transfer_ms, stub_transfer_signal;
extern Variable stub_host_waits, stub_synchronizations, stub_host_copies, stub_host_copy_bytes;
extern Variable stub_kernels, stub_nccl_operations, stub_device_bytes, stub_pinned_bytes, stub_contexts;

// The address at which the stub can access device memory. Host pointers are returned unchanged.
char* stub_host_address(const void* pointer);

cudaError_t stub_begin_kernel(cudaStream_t stream);
int stub_is_capturing(cudaStream_t stream);
}

// Returns from the calling function if `call` fails.
#define TRY(call)                          \
  do {                                     \
    if (auto error = (call)) return error; \
  } while (0)

namespace stub {

// Process-wide state is never destroyed, because detached threads may use it during exit.
template <class T>
T& immortal() {
  return *new T;
}

// Like the real libraries, the stub has no deadlines of its own.
template <class Condition>
void poll_until(Condition condition) {
  for (int pause_us = 50; !condition(); pause_us = std::min(2 * pause_us, 4000)) usleep(pause_us);
}

// devices.cpp
cudaError_t fail(cudaError_t error);  // records the error for cudaGetLastError
cudaError_t use_context();            // creates the current device's context and reports persistent errors
cudaError_t persistent_error();
cudaError_t unsupported(const char* feature);
std::string variable(const char* name);  // of the environment; empty if unset
int64_t memory_bytes();  // of each GPU
int64_t free_bytes();
bool has_one_queue();
int current_device();
int physical_device();  // of the current device, before CUDA_VISIBLE_DEVICES is applied

// processes.cpp
bool is_dead(pid_t pid);
void open_context_file(const std::filesystem::path& gpu_folder);  // forked children inherit it
void record_device_bytes();                                       // after each change
int64_t bytes_of_dead_processes();                                // on this GPU, which their children keep allocated

// streams.cpp
struct Task {
  std::atomic<int> done{false};  // an int, so that waiting for it uses a futex of its own
  bool stuck = false;  // is, or is queued behind, a kernel that never finishes
  double finished_s = 0;
};
using Tasks = std::vector<std::shared_ptr<Task>>;

bool all_done(const Tasks& tasks);
void merge(Tasks& into, const Tasks& tasks);  // keeps unfinished tasks only
Tasks pending(cudaStream_t stream);
Tasks submit(cudaStream_t stream);  // returns what a new kernel or copy on the stream must wait for
Tasks hardware_queue();             // the same for an idle stream of the current device
std::shared_ptr<Task> start_after(const Tasks& dependencies, std::function<void()> body);
void append(cudaStream_t stream, const Tasks& tasks);
cudaError_t block_host(const Tasks& tasks);
cudaError_t wait_for_device();

// graphs.cpp
using Node = std::function<cudaError_t(cudaStream_t)>;  // launches captured work on the stream of a replay
using Captured = std::optional<cudaError_t>;            // the result of a call, or empty if no capture is involved

Captured capture_node(cudaStream_t stream, Node node);
Captured capture_record(cudaEvent_t event, cudaStream_t stream);
Captured capture_wait(cudaStream_t stream, cudaEvent_t event, bool was_recorded);
void forget_event(cudaEvent_t event);

// If a capture forbids the call, these invalidate it and return an error. Only the first depends on capture modes.
cudaError_t check_unsafe_call(const char* call);
cudaError_t check_device_not_captured(const char* call);
cudaError_t check_not_captured(cudaStream_t stream, const char* call);
cudaError_t check_not_captured(cudaEvent_t event, const char* call);

}  // namespace stub
