// Device enumeration, contexts and error state, in the runtime API, the driver API and NVML.
#include <cuda.h>
#include <dlfcn.h>
#include <fcntl.h>

#include <cstdio>
#include <cstring>
#include <mutex>
#include <sstream>
#include <string>
#include <utility>

#include "stub.h"

Variable stub_cuda_error, stub_contexts;
// Those of nccl/ are defined here too, because its library is not in the global scope.
Variable stub_collective_ms, stub_collective_cuda_error, stub_launch_blocks, stub_lose_operation;
Variable stub_nccl_operations, stub_nccl_bytes, stub_abort_waits{1};

namespace stub {
namespace {

std::atomic<bool> initialized;
thread_local int device = 0;
thread_local cudaError_t last_error = cudaSuccess;

int installed_devices() {
  const char* value = getenv("CUDA_STUB_DEVICES");
  return value ? atoi(value) : 8;
}

// Like the driver and NVML, keeps the file open until the process exits. build.py creates it.
void open_control_device() {
  if (const char* directory = getenv("CUDA_STUB_DIR"))
    open((std::string(directory) + "/dev/nvidiactl").c_str(), O_RDONLY | O_CLOEXEC);
}

std::string uuid(int index) {
  char text[48];
  snprintf(text, sizeof text, "GPU-%02x000000-0000-0000-0000-000000000000", index);
  return text;
}

// The GPU with this index or unique UUID prefix, or -1.
int find_device(const std::string& name) {
  std::vector<int> matches;
  for (int index = 0; index < installed_devices(); index++)
    if (name == std::to_string(index) || uuid(index).starts_with(name)) matches.push_back(index);
  return matches.size() == 1 && !name.empty() ? matches[0] : -1;
}

// The variables are read once, at the first CUDA call. An invalid entry ends the list of devices.
struct Driver {
  pid_t pid = getpid();
  std::vector<int> visible;
  bool has_one_queue = false;

  Driver() {
    initialized = true;
    open_control_device();
    if (const char* queues = getenv("CUDA_DEVICE_MAX_CONNECTIONS")) has_one_queue = atoi(queues) == 1;
    if (const char* list = getenv("CUDA_VISIBLE_DEVICES")) {
      std::istringstream names(list);
      for (std::string name; getline(names, name, ',') && find_device(name) >= 0;)
        visible.push_back(find_device(name));
    } else {
      for (int index = 0; index < installed_devices(); index++) visible.push_back(index);
    }
  }
};

const Driver& driver() {
  static auto& instance = immortal<Driver>();
  return instance;
}

cudaError_t check_device(int index) {
  if (driver().pid != getpid()) return fail(cudaErrorInitializationError);  // forked after initialization
  if (driver().visible.empty()) return fail(cudaErrorNoDevice);
  if (index < 0 || index >= std::ssize(driver().visible)) return fail(cudaErrorInvalidDevice);
  return cudaSuccess;
}

// Names a file about the current GPU. All nodes of all jobs share the folder.
std::string gpu_path(const std::string& subject) {
  return variable("CUDA_STUB_DIR") + "/" + subject + "-" + variable("KEEPSTEP_JOB") + "-" + variable("KEEPSTEP_NODE") +
         "-" + std::to_string(physical_device());
}

CUresult unsupported_driver_call() { return CUDA_ERROR_NOT_SUPPORTED; }

}  // namespace

cudaError_t fail(cudaError_t error) { return last_error = error; }

cudaError_t unsupported(const char* feature) {
  fprintf(stderr, "CUDA stub: %s is not implemented\n", feature);
  return fail(cudaErrorNotSupported);
}

std::string variable(const char* name) {
  const char* value = getenv(name);
  return value ? value : "";
}

int64_t memory_bytes() {
  const char* value = getenv("CUDA_STUB_MEMORY_BYTES");
  return value ? atoll(value) : int64_t{80} << 30;
}

int64_t free_bytes() {
  return std::max<int64_t>(0, memory_bytes() - stub_device_bytes - stub_nccl_bytes - bytes_of_dead_processes());
}

bool has_one_queue() { return driver().has_one_queue; }
int current_device() { return device; }
int physical_device() { return driver().visible[device]; }

cudaError_t persistent_error() {
  return stub_cuda_error ? fail(cudaError_t(stub_cuda_error.load())) : cudaSuccess;
}

cudaError_t use_context() {
  TRY(cudaSetDevice(device));
  return persistent_error();
}

}  // namespace stub

using namespace stub;

extern "C" {

// Called for every runtime function that the stub does not define; see build.py.
int stub_unsupported_cuda(const char* name) { return unsupported(name); }

// The first call of every <<<...>>> launch. Reached only by kernels that operators.py has not replaced.
unsigned __cudaPushCallConfiguration(dim3, dim3, size_t, cudaStream_t) {
  return stub_unsupported_cuda("launching a native kernel");
}

cudaError_t cudaGetDeviceCount(int* count) {
  *count = driver().visible.size();
  return check_device(0);
}

cudaError_t cudaGetDevice(int* index) {
  *index = device;
  return check_device(device);
}

cudaError_t cudaSetDevice(int index) {
  TRY(check_device(index));
  device = index;
  int64_t context = int64_t{1} << physical_device();
  bool is_new = !(stub_contexts.fetch_or(context) & context);
  if (is_new && !access(gpu_path("broken").c_str(), F_OK)) stub_cuda_error = cudaErrorECCUncorrectable;
  // Processes outside a job may belong to different tests.
  if (is_new && getenv("KEEPSTEP_JOB")) open_context_file(gpu_path("contexts"));
  return cudaSuccess;
}

void stub_break_device() { close(creat(gpu_path("broken").c_str(), 0600)); }

cudaError_t cudaGetDeviceProperties(cudaDeviceProp* properties, int index) {
  TRY(check_device(index));
  *properties = {};
  strcpy(properties->name, "Stub GPU");
  properties->uuid.bytes[0] = properties->pciBusID = driver().visible[index];
  properties->major = 9;
  properties->totalGlobalMem = memory_bytes();
  properties->warpSize = 32;
  properties->multiProcessorCount = 132;
  properties->maxThreadsPerBlock = 1024;
  properties->maxThreadsPerMultiProcessor = 2048;
  return cudaSuccess;
}

// Like many PCIe cards, the stub's GPUs cannot access each other's memory.
cudaError_t cudaDeviceCanAccessPeer(int* can_access, int index, int peer) {
  *can_access = 0;
  TRY(check_device(index));
  return check_device(peer);
}

cudaError_t cudaMemGetInfo(size_t* free_bytes, size_t* total_bytes) {
  *free_bytes = stub::free_bytes();
  *total_bytes = memory_bytes();
  return use_context();
}

cudaError_t cudaRuntimeGetVersion(int* version) {
  *version = CUDART_VERSION;
  return cudaSuccess;
}

cudaError_t cudaDriverGetVersion(int* version) { return cudaRuntimeGetVersion(version); }
cudaError_t cudaPeekAtLastError() { return last_error; }
cudaError_t cudaGetLastError() { return std::exchange(last_error, cudaSuccess); }

cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned, unsigned long long,
                                             cudaDriverEntryPointQueryResult* result) {
  *function = dlsym(RTLD_DEFAULT, name);
  if (!*function) *function = reinterpret_cast<void*>(unsupported_driver_call);
  if (result) *result = cudaDriverEntryPointSuccess;
  return cudaSuccess;
}

CUresult cuInit(unsigned) {
  if (driver().pid != getpid()) return CUDA_ERROR_NOT_INITIALIZED;
  return driver().visible.empty() ? CUDA_ERROR_NO_DEVICE : CUDA_SUCCESS;
}

// Unlike the runtime API, the driver API does not initialize itself.
CUresult cuDeviceGetCount(int* count) {
  if (!initialized || cuInit(0)) return CUDA_ERROR_NOT_INITIALIZED;
  *count = driver().visible.size();
  return CUDA_SUCCESS;
}

CUresult cuDeviceGet(CUdevice* handle, int index) {
  *handle = index;
  return CUresult(check_device(index));
}

// The stub's virtual memory cannot be shared with a network card or another node.
CUresult cuDeviceGetAttribute(int* value, CUdevice_attribute attribute, CUdevice index) {
  if (attribute != CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_WITH_CUDA_VMM_SUPPORTED &&
      attribute != CU_DEVICE_ATTRIBUTE_HANDLE_TYPE_FABRIC_SUPPORTED)
    return CUDA_ERROR_NOT_SUPPORTED;
  *value = 0;
  return CUresult(check_device(index));
}

CUresult cuDevicePrimaryCtxGetState(CUdevice index, unsigned* flags, int* active) {
  if (check_device(index)) return CUDA_ERROR_INVALID_DEVICE;
  *flags = 0;
  *active = stub_contexts >> driver().visible[index] & 1;
  return CUDA_SUCCESS;
}

CUresult cuCtxGetCurrent(CUcontext* context) {
  *context = reinterpret_cast<CUcontext>(intptr_t{device} + 1);
  return CUDA_SUCCESS;
}

// The part of NVML with which PyTorch counts GPUs without initializing CUDA.

int nvmlInit() {
  static std::once_flag once;
  std::call_once(once, open_control_device);
  return 0;
}

int nvmlDeviceGetCount_v2(unsigned* count) {
  *count = installed_devices();
  return 0;
}

int nvmlDeviceGetHandleByIndex_v2(unsigned index, intptr_t* handle) {
  *handle = index + 1;
  return 0;
}

int nvmlDeviceGetUUID(intptr_t handle, char* text, unsigned length) {
  snprintf(text, length, "%s", uuid(handle - 1).c_str());
  return 0;
}

struct NvmlMemory {
  int64_t total, free, used;
};

// Like cudaMemGetInfo, sees the memory of the calling process only.
int nvmlDeviceGetMemoryInfo(intptr_t handle, NvmlMemory* memory) {
  bool has_context = stub_contexts >> (handle - 1) & 1;
  int64_t free = has_context ? free_bytes() : memory_bytes();
  *memory = {.total = memory_bytes(), .free = free, .used = memory_bytes() - free};
  return 0;
}

// The allocator looks these up for the text of an OutOfMemoryError, which can do without their answers.

constexpr int kNvmlNotSupported = 3;
int nvmlInit_v2() { return nvmlInit(); }
int nvmlDeviceGetHandleByPciBusId_v2(const char*, intptr_t* handle) { return nvmlDeviceGetHandleByIndex_v2(0, handle); }
int nvmlDeviceGetComputeRunningProcesses(intptr_t, unsigned* count) { return *count = 0; }
int nvmlDeviceGetNvLinkRemoteDeviceType() { return kNvmlNotSupported; }
int nvmlDeviceGetNvLinkRemotePciInfo_v2() { return kNvmlNotSupported; }
int nvmlSystemGetCudaDriverVersion_v2(int* version) { return cudaRuntimeGetVersion(version); }

}  // extern "C"
