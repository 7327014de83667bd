// Compiled kernels, and the driver's entry points. Only the kernel of torch.cuda._sleep can be
// launched: kernels.cpp replaces the others before they get here.
#include <dlfcn.h>

#include <cstdio>
#include <cstring>
#include <map>
#include <stdexcept>
#include <thread>

#include "runtime.h"

using namespace fake;

constexpr int CYCLES_PER_MICROSECOND = 1500;
static thread_local cudaStream_t configured_stream;

static auto& get_kernel_names() {
  static auto& names = *new std::map<const void*, const char*>;  // filled while libraries load
  return names;
}

static int refuse_driver_call() {
  fputs("fake CUDA: a call of the driver is not supported\n", stderr);
  return cudaErrorNotSupported;
}

extern "C" {
cudaError_t cudaLaunchKernel(const void* kernel, dim3, dim3, void** arguments, size_t,
                             cudaStream_t stream) {
  INITIALIZE_OR_RETURN();
  const char* name = get_kernel_names().contains(kernel) ? get_kernel_names()[kernel] : "a kernel";
  if (!strstr(name, "spin_kernel")) {
    // torch does not check the status of every launch, and would go on with wrong values.
    throw std::runtime_error(std::string("fake CUDA: cannot launch ") + name);
  }
  load_kernel(resolve(stream)->device, name);
  std::chrono::microseconds duration(*(int64_t*)arguments[0] / CYCLES_PER_MICROSECOND);
  resolve(stream)->push([=] { std::this_thread::sleep_for(duration); });
  return cudaSuccess;
}

cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** call, unsigned,
                                             unsigned long long,
                                             cudaDriverEntryPointQueryResult* status) {
  // torch looks all of them up at once, so a missing one may fail only when it is called.
  void* found = dlsym(RTLD_DEFAULT, name);
  *call = found ? found : (void*)refuse_driver_call;
  if (status) {
    *status = cudaDriverEntryPointSuccess;
  }
  return cudaSuccess;
}

// The code that nvcc generates calls the rest.
void* __cudaRegisterFatBinary(void* binary) {
  return binary;
}

void __cudaRegisterFunction(void*, const void* kernel, char*, const char* name) {
  get_kernel_names()[kernel] = name;
}

int __cudaPushCallConfiguration(dim3, dim3, size_t, cudaStream_t stream) {
  configured_stream = stream;
  return cudaSuccess;
}

int __cudaPopCallConfiguration(dim3*, dim3*, size_t*, cudaStream_t* stream) {
  *stream = configured_stream;
  return cudaSuccess;
}

int __cudaGetKernel(const void** handle, const void* kernel) {
  *handle = kernel;
  return cudaSuccess;
}

[[gnu::alias("cudaLaunchKernel")]] decltype(cudaLaunchKernel) __cudaLaunchKernel;
}
