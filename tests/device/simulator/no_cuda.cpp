// Stands in for libtorch_cuda.so, so that a CUDA build of torch has no CUDA kernels or hooks.
//
// It has that library's name, so the loader does not look for the real one once this is loaded.
// build.py appends a macro for each other symbol that torch's Python module imports.
#include <cxxabi.h>

#include <torch/csrc/distributed/c10d/Backend.hpp>

#define MISSING(symbol) \
  extern "C" void symbol() { throw std::runtime_error("the simulated device has no " #symbol); }
#define TYPE(symbol, name) abi::__class_type_info type##symbol asm(#symbol){name};

// `import torch` calls these three.
extern "C" {
void* _ZN4c10d15get_gil_checkerEv() {
  static void* checker;
  return &checker;
}
std::array<int64_t, 8> _ZN4c10d17nvshmem_extension9shmem_opsEv() { return {}; }
void _ZN4c10d11NCCLOptionsC1Eb(void* self, bool) { new (self) c10d::Backend::Options("nccl"); }
}
