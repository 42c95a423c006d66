// Stream capture, its rules, and the replay of graphs. A graph is a list of launches, which run in their order.
#include <cuda.h>

#include <cstdio>
#include <map>
#include <mutex>
#include <utility>

#include "stub.h"

Variable stub_captured;

struct CUgraph_st {
  std::vector<stub::Node> nodes;
  std::vector<std::shared_ptr<void>> user_objects;
};

struct CUgraphExec_st : CUgraph_st {};

struct CUuserObject_st {
  std::shared_ptr<void> reference;
};

namespace stub {
namespace {

struct Capture {
  unsigned long long id;
  cudaStreamCaptureMode mode;
  cudaStream_t origin;
  cudaGraph_t graph = new CUgraph_st;  // null once the capture has ended
  pid_t thread = gettid();
  int device = current_device();
  bool is_invalidated = false;
};

// Where a stream or an event stands in a capture.
struct Position {
  std::shared_ptr<Capture> capture;
  std::map<cudaStream_t, int> preceding;  // how many nodes of each stream
};

auto& mutex = immortal<std::mutex>();
auto& streams = immortal<std::map<cudaStream_t, Position>>();  // those that are capturing
auto& events = immortal<std::map<cudaEvent_t, Position>>();    // those that were last recorded in a capture
unsigned long long last_id = 0;
thread_local cudaStreamCaptureMode thread_mode = cudaStreamCaptureModeGlobal;

template <class Handle>
Position* find(std::map<Handle, Position>& positions, Handle handle) {
  auto found = positions.find(handle);
  return found == positions.end() ? nullptr : &found->second;
}

bool is_default(cudaStream_t stream) { return !stream || stream == cudaStreamLegacy; }

// The caller may swallow its error, and that of the capturing thread does not name the cause.
cudaError_t invalidate(Capture& capture, const char* call, cudaError_t error = cudaErrorStreamCaptureUnsupported) {
  if (capture.graph && !std::exchange(capture.is_invalidated, true))
    fprintf(stderr, "CUDA stub: %s in %s thread has invalidated a capture (error %d)\n", call,
            capture.thread == gettid() ? "the capturing" : "another", error);
  return fail(error);
}

cudaError_t check_valid(const Capture& capture) {
  return capture.is_invalidated ? fail(cudaErrorStreamCaptureInvalidated) : cudaSuccess;
}

bool prohibits_unsafe_calls(const Capture& capture) {
  if (thread_mode == cudaStreamCaptureModeRelaxed) return false;
  if (capture.thread == gettid()) return capture.mode != cudaStreamCaptureModeRelaxed;
  return thread_mode == cudaStreamCaptureModeGlobal && capture.mode == cudaStreamCaptureModeGlobal;
}

}  // namespace

cudaError_t check_unsafe_call(const char* call) {
  std::lock_guard lock(mutex);
  for (auto& [stream, position] : streams)
    if (prohibits_unsafe_calls(*position.capture)) return invalidate(*position.capture, call);
  return cudaSuccess;
}

cudaError_t check_device_not_captured(const char* call) {
  std::lock_guard lock(mutex);
  for (auto& [stream, position] : streams)
    if (position.capture->device == current_device()) return invalidate(*position.capture, call);
  return cudaSuccess;
}

cudaError_t check_not_captured(cudaStream_t stream, const char* call) {
  std::lock_guard lock(mutex);
  Position* position = find(streams, stream);
  return position ? invalidate(*position->capture, call) : cudaSuccess;
}

cudaError_t check_not_captured(cudaEvent_t event, const char* call) {
  std::lock_guard lock(mutex);
  Position* position = find(events, event);
  return position ? invalidate(*position->capture, call, cudaErrorCapturedEvent) : cudaSuccess;
}

Captured capture_node(cudaStream_t stream, Node node) {
  std::lock_guard lock(mutex);
  Position* position = find(streams, stream);
  if (!position) return {};
  TRY(check_valid(*position->capture));
  position->capture->graph->nodes.push_back(std::move(node));
  position->preceding[stream]++;
  stub_captured++;
  return cudaSuccess;
}

void forget_event(cudaEvent_t event) {
  std::lock_guard lock(mutex);
  events.erase(event);
}

Captured capture_record(cudaEvent_t event, cudaStream_t stream) {
  std::lock_guard lock(mutex);
  events.erase(event);
  Position* position = find(streams, stream);
  if (!position) return {};
  events[event] = *position;
  stub_captured++;
  return check_valid(*position->capture);
}

// A stream that waits for a captured event joins the capture, until that ends.
Captured capture_wait(cudaStream_t stream, cudaEvent_t event, bool was_recorded) {
  constexpr const char* kCall = "cudaStreamWaitEvent";
  std::lock_guard lock(mutex);
  Position* waiting = find(streams, stream);
  Position* awaited = find(events, event);
  if (!waiting && !awaited) return {};
  if (!awaited) return was_recorded ? invalidate(*waiting->capture, kCall, cudaErrorStreamCaptureIsolation) : cudaSuccess;
  if (!awaited->capture->graph) return fail(cudaErrorCapturedEvent);
  if (is_default(stream)) return invalidate(*awaited->capture, kCall, cudaErrorStreamCaptureImplicit);
  if (!waiting) waiting = &(streams[stream] = *awaited);
  if (waiting->capture != awaited->capture) return invalidate(*waiting->capture, kCall, cudaErrorStreamCaptureMerge);
  for (auto [other, count] : awaited->preceding) waiting->preceding[other] = std::max(waiting->preceding[other], count);
  return check_valid(*waiting->capture);
}

}  // namespace stub

using namespace stub;

extern "C" {

int stub_is_capturing(cudaStream_t stream) {
  std::lock_guard lock(mutex);
  return streams.contains(stream);
}

// `kernel` is a function of operators.py, and returns whether it has succeeded.
cudaError_t stub_capture_kernel(cudaStream_t stream, bool (*kernel)()) {
  TRY(use_context());
  auto node = [=](cudaStream_t replaying) {
    TRY(stub_begin_kernel(replaying));
    return kernel() ? cudaSuccess : fail(cudaErrorLaunchFailure);
  };
  return capture_node(stream, node).value_or(cudaErrorIllegalState);
}

cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode* mode) {
  std::swap(*mode, thread_mode);
  return cudaSuccess;
}

CUresult cuThreadExchangeStreamCaptureMode(CUstreamCaptureMode* mode) {
  int devices;
  TRY(cuDeviceGetCount(&devices));  // fails until CUDA is initialized
  *mode = CUstreamCaptureMode(std::exchange(thread_mode, cudaStreamCaptureMode(*mode)));
  return CUDA_SUCCESS;
}

cudaError_t cudaStreamBeginCapture(cudaStream_t stream, cudaStreamCaptureMode mode) {
  TRY(use_context());
  if (is_default(stream)) return fail(cudaErrorStreamCaptureUnsupported);
  std::lock_guard lock(mutex);
  if (streams.contains(stream)) return fail(cudaErrorIllegalState);
  streams[stream].capture.reset(new Capture{.id = ++last_id, .mode = mode, .origin = stream});
  return cudaSuccess;
}

cudaError_t cudaStreamEndCapture(cudaStream_t stream, cudaGraph_t* result) {
  *result = nullptr;
  std::unique_ptr<CUgraph_st> graph;  // outlives the lock, because its user objects may call CUDA
  std::lock_guard lock(mutex);
  if (!streams.contains(stream)) return fail(cudaErrorIllegalState);
  Position end = streams[stream];
  Capture& capture = *end.capture;
  if (stream != capture.origin) return invalidate(capture, __func__, cudaErrorStreamCaptureUnmatched);
  if (capture.mode != cudaStreamCaptureModeRelaxed && capture.thread != gettid())
    return invalidate(capture, __func__, cudaErrorStreamCaptureWrongThread);
  graph.reset(std::exchange(capture.graph, nullptr));
  std::erase_if(streams, [&](auto& entry) { return entry.second.capture == end.capture; });
  TRY(check_valid(capture));
  size_t joined_nodes = 0;
  for (auto [member, count] : end.preceding) joined_nodes += count;
  if (joined_nodes < graph->nodes.size()) return fail(cudaErrorStreamCaptureUnjoined);
  *result = graph.release();
  return cudaSuccess;
}

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus* status, unsigned long long* id,
                                     cudaGraph_t* graph, const cudaGraphNode_t**,
#if CUDART_VERSION >= 13000
                                     const cudaGraphEdgeData**,
#endif
                                     size_t* dependency_count) {
  std::lock_guard lock(mutex);
  *status = cudaStreamCaptureStatusNone;
  if (Position* position = find(streams, stream)) {
    Capture& capture = *position->capture;
    *status = capture.is_invalidated ? cudaStreamCaptureStatusInvalidated : cudaStreamCaptureStatusActive;
    if (id) *id = capture.id;
    if (graph) *graph = capture.graph;
    if (dependency_count) *dependency_count = 0;
  }
  return cudaSuccess;
}

cudaError_t cudaStreamIsCapturing(cudaStream_t stream, cudaStreamCaptureStatus* status) {
  return cudaStreamGetCaptureInfo(stream, status);
}

cudaError_t cudaGraphGetNodes(cudaGraph_t graph, cudaGraphNode_t* nodes, size_t* count) {
  *count = graph->nodes.size();
  return nodes ? unsupported("listing the nodes of a graph") : cudaSuccess;
}

cudaError_t cudaGraphInstantiateWithFlags(cudaGraphExec_t* executable, cudaGraph_t graph, unsigned long long) {
  TRY(use_context());
  *executable = new CUgraphExec_st{*graph};
  return cudaSuccess;
}

cudaError_t cudaGraphInstantiate(cudaGraphExec_t* executable, cudaGraph_t graph, unsigned long long flags) {
  return cudaGraphInstantiateWithFlags(executable, graph, flags);
}

cudaError_t cudaGraphLaunch(cudaGraphExec_t executable, cudaStream_t stream) {
  TRY(use_context());
  TRY(check_not_captured(stream, __func__));
  for (auto& node : executable->nodes) TRY(node(stream));
  return cudaSuccess;
}

cudaError_t cudaGraphDestroy(cudaGraph_t graph) {
  delete graph;
  return cudaSuccess;
}

cudaError_t cudaGraphExecDestroy(cudaGraphExec_t executable) {
  delete executable;
  return cudaSuccess;
}

// PyTorch creates one reference to a user object, and moves it to a graph.

cudaError_t cudaUserObjectCreate(cudaUserObject_t* object, void* data, cudaHostFn_t destroy, unsigned count, unsigned) {
  if (count != 1) return unsupported("sharing a user object");
  *object = new CUuserObject_st{{data, destroy}};
  return cudaSuccess;
}

cudaError_t cudaGraphRetainUserObject(cudaGraph_t graph, cudaUserObject_t object, unsigned, unsigned flags) {
  if (flags != cudaGraphUserObjectMove) return unsupported("sharing a user object");
  std::lock_guard lock(mutex);
  graph->user_objects.push_back(std::move(object->reference));
  delete object;
  return cudaSuccess;
}

}  // extern "C"
