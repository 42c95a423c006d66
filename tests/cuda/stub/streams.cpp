// Streams, events and synchronization. A stream is the set of unfinished tasks that its next task must wait for.
//
// With CUDA_DEVICE_MAX_CONNECTIONS=1, all streams of a device feed one hardware queue, which starts its entries in
// order. Independent kernels still overlap, but an entry that waits holds back all later ones, on any stream.
#include <pthread.h>
#include <sched.h>

#include <chrono>
#include <map>
#include <mutex>
#include <ranges>
#include <string_view>
#include <thread>

#include "stub.h"

Variable stub_spin, stub_host_waits, stub_synchronizations, stub_kernels, stub_failing_kernel;

struct CUstream_st {
  int device = 0;
  int priority = 0;
  stub::Tasks tasks;
  int queued = 0;  // kernels and events that were launched behind `blocker`
  std::shared_ptr<stub::Task> blocker = nullptr;
};

struct CUevent_st {
  stub::Tasks tasks;
  double recorded_s = 0;
};

namespace stub {
namespace {

constexpr int kQueueEntries = 1024;

auto& mutex = immortal<std::mutex>();  // guards all streams and events
auto& streams = immortal<std::vector<cudaStream_t>>();
auto& default_streams = immortal<std::map<int, cudaStream_t>>();
auto& queue_blockers = immortal<std::map<int, Tasks>>();  // what the entries of each device's only queue wait for

// How often this thread found each event or stream unfinished since it last queued any work.
thread_local auto& failed_queries = immortal<std::map<void*, int>>();

double now_s() {
  return std::chrono::duration<double>(std::chrono::steady_clock::now().time_since_epoch()).count();
}

cudaStream_t new_stream(int priority) {
  return streams.emplace_back(new CUstream_st{current_device(), priority, {}});
}

cudaStream_t resolve(cudaStream_t stream) {
  if (stream && stream != cudaStreamLegacy) return stream;
  auto& default_stream = default_streams[current_device()];
  if (!default_stream) default_stream = new_stream(0);
  return default_stream;
}

// Puts the stream behind the device's only queue, with an entry that holds the queue until `awaited` are done.
void enter_hardware_queue(cudaStream_t stream, const Tasks& awaited) {
  if (!has_one_queue()) return;
  std::lock_guard lock(mutex);
  stream = resolve(stream);
  Tasks& blockers = queue_blockers[stream->device];
  merge(blockers, awaited);
  // A real host runs ahead, so assume that unfinished work on the default stream has a waiting successor.
  if (auto default_stream = default_streams[stream->device]) merge(blockers, default_stream->tasks);
  merge(stream->tasks, blockers);
}

CUevent_st snapshot(cudaEvent_t event) {
  std::lock_guard lock(mutex);
  return *event;
}

double reached_s(const CUevent_st& event) {
  double time_s = event.recorded_s;
  for (auto& task : event.tasks) time_s = std::max(time_s, task->finished_s);
  return time_s;
}

bool any_stuck(const Tasks& tasks) { return std::ranges::any_of(tasks, &Task::stuck); }

// Watchdogs and other background threads can wait without delaying training.
bool on_training_thread() {
  char name[16];
  pthread_getname_np(pthread_self(), name, sizeof name);
  return gettid() == getpid() || std::string_view(name).starts_with("pt_autograd");
}

// Polling until completion, with nothing queued meanwhile, is a host wait too.
cudaError_t query(void* handle, const Tasks& tasks) {
  bool done = all_done(tasks);
  TRY(persistent_error());
  if (!done) {
    if (on_training_thread()) failed_queries[handle]++;
    return cudaErrorNotReady;
  }
  auto failed = failed_queries.extract(handle);
  if (failed && failed.mapped() > 1) stub_host_waits++;
  return cudaSuccess;
}

cudaError_t wait_for(const Tasks& tasks) {
  auto over = [&] { return all_done(tasks) || stub_cuda_error; };
  while (stub_spin && !over()) sched_yield();
  poll_until(over);
  return persistent_error();
}

// A stream's launch queue is bounded. When it is full, a launch blocks until the stream advances.
cudaError_t take_queue_entry(cudaStream_t stream) {
  TRY(use_context());
  enter_hardware_queue(stream, {});  // an event holds nothing back, or no collective of PyTorch could overlap
  Tasks tasks = pending(stream);
  if (tasks.empty()) return cudaSuccess;
  {
    std::lock_guard lock(mutex);
    stream = resolve(stream);
    if (stream->blocker != tasks.front()) stream->queued = 0;
    stream->blocker = tasks.front();
    if (++stream->queued <= kQueueEntries) return cudaSuccess;
  }
  return wait_for({tasks.front()});
}

cudaError_t synchronize(const Tasks& tasks) {
  stub_synchronizations += on_training_thread();
  return block_host(tasks);
}

}  // namespace

bool all_done(const Tasks& tasks) {
  return std::ranges::all_of(tasks, [](auto& task) { return task->done.load(); });
}

void merge(Tasks& into, const Tasks& tasks) {
  for (auto& task : tasks)
    if (std::ranges::find(into, task) == into.end()) into.push_back(task);
  std::erase_if(into, [](auto& task) { return task->done.load(); });
}

Tasks pending(cudaStream_t stream) {
  std::lock_guard lock(mutex);
  Tasks tasks;
  merge(tasks, resolve(stream)->tasks);
  return tasks;
}

Tasks submit(cudaStream_t stream) {
  if (has_one_queue()) enter_hardware_queue(stream, pending(stream));
  return pending(stream);
}

Tasks hardware_queue() {
  CUstream_st idle{.device = current_device()};
  return submit(&idle);
}

void append(cudaStream_t stream, const Tasks& tasks) {
  failed_queries.clear();
  std::lock_guard lock(mutex);
  merge(resolve(stream)->tasks, tasks);
}

std::shared_ptr<Task> start_after(const Tasks& dependencies, std::function<void()> body) {
  auto task = std::make_shared<Task>();
  task->stuck = any_stuck(dependencies);
  if (task->stuck) return task;
  std::thread([=] {
    // A host that runs ahead queues a thousand of these threads. Waiting for the newest task first wakes each once.
    for (auto& dependency : dependencies | std::views::reverse) dependency->done.wait(false);
    if (!stub_cuda_error) body();
    task->finished_s = now_s();
    task->done = true;
    task->done.notify_all();
  }).detach();
  return task;
}

cudaError_t block_host(const Tasks& tasks) {
  stub_host_waits += !all_done(tasks) && on_training_thread();
  return wait_for(tasks);
}

cudaError_t wait_for_device() {
  Tasks tasks;
  {
    std::lock_guard lock(mutex);
    for (auto stream : streams)
      if (stream->device == current_device()) merge(tasks, stream->tasks);
  }
  return synchronize(tasks);
}

}  // namespace stub

using namespace stub;

extern "C" {

// operators.py computes on the calling thread, so it must first wait for the stream. A GPU would not block the
// host here, and the wait is not counted. Nothing can read a result behind a stuck kernel, so the host runs ahead.
cudaError_t stub_begin_kernel(cudaStream_t stream) {
  if (++stub_kernels == stub_failing_kernel) stub_cuda_error = cudaErrorECCUncorrectable;
  failed_queries.clear();
  Tasks tasks = submit(stream);
  return any_stuck(tasks) ? take_queue_entry(stream) : wait_for(tasks);
}

void stub_fill_launch_queue(cudaStream_t stream) {
  for (int launched = 0; launched <= kQueueEntries; launched++) take_queue_entry(stream);
}

void stub_launch_slow_kernel(cudaStream_t stream, int duration_ms) {
  append(stream, {start_after(submit(stream), [=] { usleep(1000 * duration_ms); })});
}

void stub_wait_for_stream(cudaStream_t stream) { block_host(submit(stream)); }

void stub_launch_stuck_kernel(cudaStream_t stream) {
  auto task = std::make_shared<Task>();
  task->stuck = true;
  append(stream, {task});
}

cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* greatest) {
  *least = 0;
  *greatest = -3;
  return cudaSuccess;
}

// All of PyTorch's streams are nonblocking: they do not synchronize with the default stream.
cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned flags, int priority) {
  TRY(use_context());
  if (flags != cudaStreamNonBlocking) return fail(cudaErrorNotSupported);
  std::lock_guard lock(mutex);
  *stream = new_stream(priority);
  return cudaSuccess;
}

cudaError_t cudaStreamGetPriority(cudaStream_t stream, int* priority) {
  std::lock_guard lock(mutex);
  *priority = resolve(stream)->priority;
  return cudaSuccess;
}

cudaError_t cudaStreamQuery(cudaStream_t stream) {
  TRY(check_not_captured(stream, __func__));
  TRY(check_unsafe_call(__func__));
  return query(stream, pending(stream));
}

cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
  TRY(check_not_captured(stream, __func__));
  TRY(check_unsafe_call(__func__));
  return synchronize(pending(stream));
}

cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned flags) {
  TRY(use_context());
  if (flags == cudaEventWaitExternal) return unsupported("an external event");
  if (auto result = capture_wait(stream, event, snapshot(event).recorded_s > 0)) return *result;
  Tasks awaited = snapshot(event).tasks;
  enter_hardware_queue(stream, awaited);
  append(stream, awaited);
  return cudaSuccess;
}

cudaError_t cudaDeviceSynchronize() {
  TRY(check_device_not_captured(__func__));
  return wait_for_device();
}

cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned) {
  TRY(use_context());
  *event = new CUevent_st;
  return cudaSuccess;
}

cudaError_t cudaEventDestroy(cudaEvent_t event) {
  forget_event(event);
  delete event;
  return cudaSuccess;
}

cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
  if (auto result = capture_record(event, stream)) return *result;
  TRY(take_queue_entry(stream));
  Tasks tasks = pending(stream);
  std::lock_guard lock(mutex);
  *event = {tasks, now_s()};
  return cudaSuccess;
}

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned flags) {
  return flags == cudaEventRecordExternal ? unsupported("an external event") : cudaEventRecord(event, stream);
}

cudaError_t cudaEventQuery(cudaEvent_t event) {
  TRY(check_not_captured(event, __func__));
  TRY(check_unsafe_call(__func__));
  return query(event, snapshot(event).tasks);
}

cudaError_t cudaEventSynchronize(cudaEvent_t event) {
  TRY(check_not_captured(event, __func__));
  TRY(check_unsafe_call(__func__));
  return synchronize(snapshot(event).tasks);
}

cudaError_t cudaEventElapsedTime(float* elapsed_ms, cudaEvent_t start, cudaEvent_t end) {
  TRY(use_context());
  for (auto event : {start, end}) TRY(check_not_captured(event, __func__));
  CUevent_st first = snapshot(start), last = snapshot(end);
  if (!all_done(first.tasks) || !all_done(last.tasks)) return cudaErrorNotReady;
  *elapsed_ms = 1e3 * (reached_s(last) - reached_s(first));
  return cudaSuccess;
}

}  // extern "C"
