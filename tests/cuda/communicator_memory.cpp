// Preloaded before the fake CUDA, this makes each communicator take device memory, as real ones do.
#include <dlfcn.h>

#include <cstddef>

struct Id {
  char internal[128];
};

extern "C" int cudaMalloc(void**, size_t);
extern "C" int cudaGetLastError();

extern "C" int ncclCommInitRankConfig(void* comm, int size, Id id, int rank, void* config) {
  constexpr int ncclUnhandledCudaError = 1;
  void* memory;
  if (cudaMalloc(&memory, 512 << 20) != 0) {
    cudaGetLastError();  // NCCL has its own copy of the runtime, whose errors torch does not see
    return ncclUnhandledCudaError;
  }
  auto fake = reinterpret_cast<decltype(&ncclCommInitRankConfig)>(dlsym(RTLD_NEXT, __func__));
  return fake(comm, size, id, rank, config);
}
