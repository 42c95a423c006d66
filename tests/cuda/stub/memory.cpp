// Device memory, its virtual memory management, pinned memory and copies.
//
// A device pointer refers to inaccessible pages, so host code that dereferences it crashes as it would with a GPU.
// The data is in a separate shared mapping, which the kernel does not count in RssAnon. That is always at the same
// distance, because a GPU has one address space, in which a kernel's strides may lead from one allocation to another.
#include <cuda.h>
#include <sys/mman.h>

#include <cstring>
#include <map>
#include <mutex>

#include "stub.h"

Variable stub_copy_ms, stub_host_copies, stub_host_copy_bytes, stub_device_bytes, stub_pinned_bytes;

using namespace stub;

namespace {

struct Allocation {
  cudaMemoryType type = cudaMemoryTypeUnregistered;
  char* address = nullptr;
  char* data = nullptr;
  size_t bytes = 0;
  int device = cudaInvalidDeviceId;
  bool is_reservation = false;  // an address range, which has memory only where cuMemMap has put some
};

auto& mutex = immortal<std::mutex>();
auto& allocations = immortal<std::map<const void*, Allocation, std::greater<>>>();

void add_usage(cudaMemoryType type, int64_t bytes) {
  (type == cudaMemoryTypeDevice ? stub_device_bytes : stub_pinned_bytes) += bytes;
  if (type == cudaMemoryTypeDevice) record_device_bytes();
}

Allocation find(const void* pointer) {
  std::lock_guard lock(mutex);
  auto below = allocations.lower_bound(pointer);
  if (below == allocations.end() || pointer >= below->second.address + below->second.bytes) return {};
  return below->second;
}

bool overlaps_allocation(const void* pointer, size_t bytes) {
  std::lock_guard lock(mutex);
  auto below = allocations.upper_bound(static_cast<const char*>(pointer) + bytes);
  return below != allocations.end() && pointer < below->second.address + below->second.bytes;
}

// The driver classifies a range by its first byte, and rejects it even if another registered range follows.
bool exceeds_allocation(const void* pointer, size_t bytes) {
  Allocation allocation = find(pointer);
  return allocation.data && static_cast<const char*>(pointer) + bytes > allocation.address + allocation.bytes;
}

cudaError_t track(cudaMemoryType type, void* address, void* data, size_t bytes) {
  if (address == MAP_FAILED || data == MAP_FAILED) return fail(cudaErrorMemoryAllocation);
  std::lock_guard lock(mutex);
  allocations[address] = {type, static_cast<char*>(address), static_cast<char*>(data), bytes, current_device()};
  add_usage(type, bytes);
  return cudaSuccess;
}

cudaError_t untrack(cudaMemoryType type, void* pointer) {
  std::lock_guard lock(mutex);
  auto found = allocations.find(pointer);
  if (found == allocations.end() || found->second.type != type || found->second.is_reservation)
    return fail(cudaErrorInvalidValue);
  add_usage(type, -found->second.bytes);
  allocations.erase(found);
  return cudaSuccess;
}

void* map(size_t bytes, int protection, int sharing) {
  return mmap(nullptr, bytes, protection, sharing | MAP_ANONYMOUS, -1, 0);
}

// Returns the device pointer for new data. Linux places mappings from the top, so this range is far from all others.
void* map_device_pointer(void* data, size_t bytes) {
  if (data == MAP_FAILED) return MAP_FAILED;
  constexpr size_t kDistanceBytes = size_t(1) << 44;
  int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED_NOREPLACE;
  return mmap(static_cast<char*>(data) - kDistanceBytes, bytes, PROT_NONE, flags, -1, 0);
}

cudaError_t release(cudaMemoryType type, void* pointer, const char* call) {
  if (!pointer) return use_context();
  TRY(check_unsafe_call(call));
  TRY(wait_for_device());
  Allocation allocation = find(pointer);
  TRY(untrack(type, pointer));
  munmap(allocation.address, allocation.bytes);
  if (allocation.data != allocation.address) munmap(allocation.data, allocation.bytes);
  return cudaSuccess;
}

void enqueue(cudaStream_t stream, int64_t latency_ms, std::function<void()> body) {
  Tasks earlier = submit(stream);
  if (earlier.empty() && !latency_ms) return body();
  auto delayed = [=] {
    usleep(1000 * latency_ms);
    body();
  };
  append(stream, {start_after(earlier, delayed)});
}

constexpr size_t kGranularityBytes = 2 << 20;

// The result of cuMemCreate. It is freed once its handle is released and all its mappings are gone.
struct PhysicalMemory {
  void* data;
  size_t bytes;

  PhysicalMemory(void* data, size_t bytes) : data(data), bytes(bytes) { add_usage(cudaMemoryTypeDevice, bytes); }
  ~PhysicalMemory() {
    munmap(data, bytes);
    add_usage(cudaMemoryTypeDevice, -bytes);
  }
};

auto& handles = immortal<std::map<CUmemGenericAllocationHandle, std::shared_ptr<PhysicalMemory>>>();
auto& mappings = immortal<std::map<CUdeviceptr, std::shared_ptr<PhysicalMemory>>>();

// The driver API has the runtime's error numbers.
CUresult use_driver_context() { return CUresult(use_context()); }

// Where the data of a reserved range belongs, or null if no reservation contains the range.
char* reserved_data(CUdeviceptr address, size_t bytes) {
  auto* pointer = reinterpret_cast<void*>(address);
  return find(pointer).is_reservation && !exceeds_allocation(pointer, bytes) ? stub_host_address(pointer) : nullptr;
}

// The callers of these two hold the mutex.
bool overlaps_mapping(CUdeviceptr address, size_t bytes) {
  auto below = std::make_reverse_iterator(mappings.lower_bound(address + bytes));
  return below != mappings.rend() && address < below->first + below->second->bytes;
}

bool consists_of_mappings(CUdeviceptr address, size_t bytes) {
  CUdeviceptr end = address + bytes;
  while (address < end && mappings.contains(address)) address += mappings[address]->bytes;
  return address == end;
}

}  // namespace

extern "C" {

char* stub_host_address(const void* pointer) {
  char* address = static_cast<char*>(const_cast<void*>(pointer));
  Allocation allocation = find(pointer);
  return allocation.data ? allocation.data + (address - allocation.address) : address;
}

cudaError_t cudaMalloc(void** pointer, size_t bytes) {
  TRY(use_context());
  TRY(check_unsafe_call(__func__));
  if (int64_t(bytes) > free_bytes()) return fail(cudaErrorMemoryAllocation);
  void* data = map(bytes, PROT_READ | PROT_WRITE, MAP_SHARED);
  *pointer = map_device_pointer(data, bytes);
  return track(cudaMemoryTypeDevice, *pointer, data, bytes);
}

cudaError_t cudaHostAlloc(void** pointer, size_t bytes, unsigned) {
  TRY(use_context());
  TRY(check_unsafe_call(__func__));
  *pointer = map(bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_POPULATE);
  return track(cudaMemoryTypeHost, *pointer, *pointer, bytes);
}

cudaError_t cudaHostRegister(void* pointer, size_t bytes, unsigned) {
  TRY(use_context());
  TRY(check_unsafe_call(__func__));
  if (overlaps_allocation(pointer, bytes)) return fail(cudaErrorHostMemoryAlreadyRegistered);
  return track(cudaMemoryTypeHost, pointer, pointer, bytes);
}

cudaError_t cudaFree(void* pointer) { return release(cudaMemoryTypeDevice, pointer, __func__); }
cudaError_t cudaFreeHost(void* pointer) { return release(cudaMemoryTypeHost, pointer, __func__); }

// Any queued work could still use the pages, so assume that this waits for the device, like cudaFreeHost.
cudaError_t cudaHostUnregister(void* pointer) {
  TRY(check_unsafe_call(__func__));
  TRY(wait_for_device());
  return untrack(cudaMemoryTypeHost, pointer);
}

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* attributes, const void* pointer) {
  Allocation allocation = find(pointer);
  *attributes = {};
  attributes->type = allocation.type;
  attributes->device = allocation.device;
  return cudaSuccess;
}

// A copy is asynchronous only if no pageable memory is involved.
cudaError_t cudaMemcpyAsync(void* target, const void* source, size_t bytes, cudaMemcpyKind kind, cudaStream_t stream) {
  TRY(use_context());
  if (exceeds_allocation(target, bytes) || exceeds_allocation(source, bytes)) return fail(cudaErrorInvalidValue);
  if (auto result = capture_node(stream, std::bind_front(cudaMemcpyAsync, target, source, bytes, kind))) return *result;
  cudaMemoryType to = find(target).type, from = find(source).type;
  if (from == cudaMemoryTypeDevice && to != cudaMemoryTypeDevice) {
    stub_host_copies++;
    stub_host_copy_bytes += bytes;
  }
  enqueue(stream, stub_copy_ms, [=] { memmove(stub_host_address(target), stub_host_address(source), bytes); });
  bool pageable = to == cudaMemoryTypeUnregistered || from == cudaMemoryTypeUnregistered;
  return pageable ? block_host(pending(stream)) : cudaSuccess;
}

cudaError_t cudaMemsetAsync(void* target, int value, size_t bytes, cudaStream_t stream) {
  TRY(use_context());
  if (auto result = capture_node(stream, std::bind_front(cudaMemsetAsync, target, value, bytes))) return *result;
  enqueue(stream, 0, [=] { memset(stub_host_address(target), value, bytes); });
  return cudaSuccess;
}

// Virtual memory management, as far as PyTorch's `expandable_segments` needs it.

CUresult cuMemGetAllocationGranularity(size_t* bytes, const CUmemAllocationProp*, CUmemAllocationGranularity_flags) {
  *bytes = kGranularityBytes;
  return CUDA_SUCCESS;
}

CUresult cuMemAddressReserve(CUdeviceptr* result, size_t bytes, size_t alignment, CUdeviceptr, unsigned long long) {
  TRY(use_driver_context());
  alignment = std::max(alignment, kGranularityBytes);
  auto* padded = static_cast<char*>(map(bytes + alignment, PROT_NONE, MAP_PRIVATE));
  if (padded == MAP_FAILED) return CUDA_ERROR_OUT_OF_MEMORY;
  size_t padding = -reinterpret_cast<uintptr_t>(padded) % alignment;
  char* data = padded + padding;
  if (padding) munmap(padded, padding);
  munmap(data + bytes, alignment - padding);
  auto* address = static_cast<char*>(map_device_pointer(data, bytes));
  if (address == MAP_FAILED) return CUDA_ERROR_OUT_OF_MEMORY;
  std::lock_guard lock(mutex);
  allocations[address] = {cudaMemoryTypeDevice, address, data, bytes, current_device(), true};
  *result = reinterpret_cast<CUdeviceptr>(address);
  return CUDA_SUCCESS;
}

CUresult cuMemAddressFree(CUdeviceptr address, size_t bytes) {
  auto* pointer = reinterpret_cast<void*>(address);
  Allocation range = find(pointer);
  std::lock_guard lock(mutex);
  if (!range.is_reservation || range.address != pointer || range.bytes != bytes || overlaps_mapping(address, bytes))
    return CUDA_ERROR_INVALID_VALUE;
  allocations.erase(pointer);
  munmap(range.address, bytes);
  munmap(range.data, bytes);
  return CUDA_SUCCESS;
}

CUresult cuMemCreate(CUmemGenericAllocationHandle* handle, size_t bytes, const CUmemAllocationProp*,
                     unsigned long long) {
  TRY(use_driver_context());
  if (!bytes || bytes % kGranularityBytes) return CUDA_ERROR_INVALID_VALUE;
  void* data = int64_t(bytes) > free_bytes() ? MAP_FAILED : map(bytes, PROT_NONE, MAP_SHARED);
  if (data == MAP_FAILED) return CUDA_ERROR_OUT_OF_MEMORY;
  std::lock_guard lock(mutex);
  *handle = reinterpret_cast<CUmemGenericAllocationHandle>(data);
  handles[*handle] = std::make_shared<PhysicalMemory>(data, bytes);
  return CUDA_SUCCESS;
}

CUresult cuMemRelease(CUmemGenericAllocationHandle handle) {
  std::lock_guard lock(mutex);
  return handles.erase(handle) ? CUDA_SUCCESS : CUDA_ERROR_INVALID_VALUE;
}

// The range stays inaccessible until cuMemSetAccess.
CUresult cuMemMap(CUdeviceptr address, size_t bytes, size_t offset, CUmemGenericAllocationHandle handle,
                  unsigned long long) {
  TRY(use_driver_context());
  char* data = reserved_data(address, bytes);
  std::lock_guard lock(mutex);
  if (!data || address % kGranularityBytes || !handles.contains(handle) || overlaps_mapping(address, bytes))
    return CUDA_ERROR_INVALID_VALUE;
  auto memory = handles[handle];
  if (offset || bytes != memory->bytes) return CUresult(unsupported("mapping a part of an allocation"));
  // With an old size of 0, mremap maps the same pages a second time.
  if (mremap(memory->data, 0, bytes, MREMAP_MAYMOVE | MREMAP_FIXED, data) != data) return CUDA_ERROR_OUT_OF_MEMORY;
  mappings[address] = memory;
  return CUDA_SUCCESS;
}

CUresult cuMemSetAccess(CUdeviceptr address, size_t bytes, const CUmemAccessDesc* access, size_t count) {
  TRY(use_driver_context());
  if (count != 1 || access->flags != CU_MEM_ACCESS_FLAGS_PROT_READWRITE)
    return CUresult(unsupported("access other than reading and writing by one device"));
  char* data = reserved_data(address, bytes);
  std::lock_guard lock(mutex);
  if (!data || !consists_of_mappings(address, bytes)) return CUDA_ERROR_INVALID_VALUE;
  return mprotect(data, bytes, PROT_READ | PROT_WRITE) ? CUDA_ERROR_OUT_OF_MEMORY : CUDA_SUCCESS;
}

// NVIDIA marks this call as synchronous, so it waits for the device.
CUresult cuMemUnmap(CUdeviceptr address, size_t bytes) {
  TRY(CUresult(wait_for_device()));
  char* data = reserved_data(address, bytes);
  std::lock_guard lock(mutex);
  if (!data || !consists_of_mappings(address, bytes)) return CUDA_ERROR_INVALID_VALUE;
  mmap(data, bytes, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0);
  mappings.erase(mappings.find(address), mappings.lower_bound(address + bytes));
  return CUDA_SUCCESS;
}

}  // extern "C"
