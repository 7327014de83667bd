// Device memory, pinned memory, and copies.
#include <malloc.h>

#include <atomic>
#include <cstring>
#include <map>

#include "runtime.h"

using namespace fake;

constexpr size_t PAGE_BYTES = 4096;
static std::mutex pinned_mutex;
static auto& pinned_sizes = *new std::map<uintptr_t, size_t, std::greater<>>;
static int64_t pinned_bytes;
static int64_t pinned_peak;
static std::atomic<int64_t> bus_bytes[2];
static std::atomic<size_t> used_bytes[MAX_GPUS];

static cudaMemoryType classify(const void* pointer) {
  if (get_device(pointer) >= 0) {
    return cudaMemoryTypeDevice;
  }
  std::lock_guard lock(pinned_mutex);
  auto block = pinned_sizes.lower_bound(uintptr_t(pointer));
  bool is_pinned = block != pinned_sizes.end() && uintptr_t(pointer) < block->first + block->second;
  return is_pinned ? cudaMemoryTypeHost : cudaMemoryTypeUnregistered;
}

bool fake::take_memory(int device, size_t bytes) {
  if (used_bytes[device] + bytes >= MEMORY_BYTES) {
    return false;
  }
  used_bytes[device] += bytes;
  return true;
}

void fake::return_memory(int device, size_t bytes) {
  used_bytes[device] -= bytes;
}

extern "C" int64_t fake_bus_bytes(int is_to_host) {
  return bus_bytes[is_to_host];
}

extern "C" int64_t fake_pinned_peak() {
  std::lock_guard lock(pinned_mutex);
  return pinned_peak;
}

cudaError_t cudaMemGetInfo(size_t* free, size_t* total) {
  INITIALIZE_OR_RETURN();
  *free = MEMORY_BYTES - used_bytes[use_device()];
  *total = MEMORY_BYTES;
  return cudaSuccess;
}

cudaError_t cudaMalloc(void** pointer, size_t size) {
  INITIALIZE_OR_RETURN();
  int device = use_device();
  void* block = used_bytes[device] + size < MEMORY_BYTES ? memalign(PAGE_BYTES, size) : nullptr;
  if (!block) {
    return fail(cudaErrorMemoryAllocation);
  }
  used_bytes[device] += malloc_usable_size(block);
  *pointer = (char*)block + (uintptr_t(device + 1) << ADDRESS_BITS);
  return cudaSuccess;
}

cudaError_t cudaFree(void* pointer) {
  INITIALIZE_OR_RETURN();
  if (!pointer) {
    use_device();  // the usual way to create a context
    return cudaSuccess;
  }
  int owner = get_device(pointer);
  cudaError_t status = synchronize(owner);
  return_memory(owner, malloc_usable_size(to_host(pointer)));
  free(to_host(pointer));
  return status;
}

cudaError_t cudaHostRegister(void* pointer, size_t size, unsigned) {
  INITIALIZE_OR_RETURN();
  use_device();
  std::lock_guard lock(pinned_mutex);
  pinned_sizes[uintptr_t(pointer)] = size;
  pinned_bytes += size;
  pinned_peak = std::max(pinned_peak, pinned_bytes);
  return cudaSuccess;
}

cudaError_t cudaHostUnregister(void* pointer) {
  INITIALIZE_OR_RETURN();
  for (int device = 0; device < MAX_GPUS; device++) {
    synchronize(device);
  }
  std::lock_guard lock(pinned_mutex);
  auto block = pinned_sizes.extract(uintptr_t(pointer));
  if (!block) {
    return fail(cudaErrorHostMemoryNotRegistered);
  }
  pinned_bytes -= block.mapped();
  return cudaSuccess;
}

cudaError_t cudaHostAlloc(void** pointer, size_t size, unsigned) {
  INITIALIZE_OR_RETURN();
  *pointer = memalign(PAGE_BYTES, size);
  return *pointer ? cudaHostRegister(*pointer, size, 0) : fail(cudaErrorMemoryAllocation);
}

cudaError_t cudaFreeHost(void* pointer) {
  INITIALIZE_OR_RETURN();
  cudaError_t status = cudaHostUnregister(pointer);
  free(pointer);
  return status;
}

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* attributes, const void* pointer) {
  INITIALIZE_OR_RETURN();
  *attributes = {.type = classify(pointer), .device = get_device(pointer)};
  return cudaSuccess;
}

cudaError_t cudaMemcpyAsync(void* to, const void* from, size_t size, cudaMemcpyKind,
                            cudaStream_t stream) {
  INITIALIZE_OR_RETURN();
  wait_for_loads(resolve(stream)->device);
  auto copy = [=] { memmove(to_host(to), to_host(from), size); };
  bool is_to_host = get_device(to) < 0;
  bool is_from_host = get_device(from) < 0;
  if (is_to_host != is_from_host) {
    bus_bytes[is_to_host] += size;
  }
  if (classify(to) == cudaMemoryTypeUnregistered || classify(from) == cudaMemoryTypeUnregistered) {
    cudaError_t status = cudaStreamSynchronize(stream);  // pageable memory blocks the host
    copy();
    return status;
  }
  resolve(stream)->push(copy);
  return cudaSuccess;
}

cudaError_t cudaMemcpy(void* to, const void* from, size_t size, cudaMemcpyKind kind) {
  cudaMemcpyAsync(to, from, size, kind, nullptr);
  return cudaStreamSynchronize(nullptr);
}

cudaError_t cudaMemcpyPeerAsync(void* to, int, const void* from, int, size_t size,
                                cudaStream_t stream) {
  return cudaMemcpyAsync(to, from, size, cudaMemcpyDefault, stream);
}

cudaError_t cudaMemsetAsync(void* pointer, int value, size_t size, cudaStream_t stream) {
  INITIALIZE_OR_RETURN();
  wait_for_loads(resolve(stream)->device);
  resolve(stream)->push([=] { memset(to_host(pointer), value, size); });
  return cudaSuccess;
}

cudaError_t cudaMemset(void* pointer, int value, size_t size) {
  return cudaMemsetAsync(pointer, value, size, nullptr);
}
