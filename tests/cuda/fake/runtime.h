// What the parts of the fake share. Global containers are never destroyed, because the threads of
// streams and torch's destructors still use them at exit.
#pragma once
#include <cuda_runtime_api.h>

#include <condition_variable>
#include <cstdint>
#include <deque>
#include <functional>
#include <memory>
#include <mutex>
#include <string>
#include <vector>

namespace fake {
using Task = std::function<void()>;
constexpr int MAX_GPUS = 16;  // of one machine
constexpr size_t MEMORY_BYTES = size_t(40) << 30;

// A device pointer has its device in the upper bits, so the host crashes if it reads through one.
constexpr int ADDRESS_BITS = 48;

inline int get_device(const void* pointer) {  // -1 for host memory
  return int(uintptr_t(pointer) >> ADDRESS_BITS) - 1;
}

inline char* to_host(const void* pointer) {
  return (char*)(uintptr_t(pointer) % (uintptr_t(1) << ADDRESS_BITS));
}

double read_number(const char* variable, double otherwise);
int count_gpus();                     // of this machine, visible or not
int use_device();                     // the current one, which gets a context
int identify_gpu(int device);         // unique among all emulated machines
cudaError_t fail(cudaError_t error);  // keeps it for cudaGetLastError
cudaStream_t resolve(cudaStream_t);   // replaces the handles of the default stream
cudaError_t synchronize(int device);
void wait_for_tasks(int device);  // unlike synchronize, this is no error during a capture
void load_kernel(int device, const std::string& name);  // begins each launch
void wait_for_loads(int device);                        // begins each copy
bool take_memory(int device, size_t bytes);  // only counts them; false if they are not free
void return_memory(int device, size_t bytes);
void record_wait(bool is_for_event);  // begins each call in which the host waits for the device
cudaError_t initialize();  // fails in a child that was forked after the first call

// Begins each call of the runtime that needs the driver's state, which a fork does not inherit.
#define INITIALIZE_OR_RETURN()                   \
  if (cudaError_t status = fake::initialize()) { \
    return status;                               \
  }

// The point at which a stream has finished its first `count` tasks.
struct Position {
  cudaStream_t stream = nullptr;
  uint64_t count = 0;

  bool is_reached() const;
  void wait() const;
};
}  // namespace fake

// A queue of tasks, with a thread that runs them.
struct CUstream_st {
  int device;
  int priority;
  cudaGraph_t capture = nullptr;
  std::mutex mutex;
  std::condition_variable changed;
  std::deque<fake::Task> tasks;
  uint64_t queued = 0;
  uint64_t finished = 0;

  fake::Position push(fake::Task task);
  fake::Position get_end();
  bool is_idle();
  void run();
};

// Each node repeats one captured launch on the stream that it is given.
struct CUgraph_st {
  std::vector<cudaStream_t> streams;
  std::vector<std::function<void(cudaStream_t)>> nodes;
};
