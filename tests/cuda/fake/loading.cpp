// Lazy loading. A kernel's first launch on a GPU waits for all work on that GPU, and meanwhile holds
// a lock that every copy and every launch of the process needs.
#include <atomic>
#include <cstring>
#include <set>

#include "runtime.h"

using namespace fake;

namespace {
struct Context {
  std::mutex mutex;
  std::set<std::string> kernels;
};

auto* contexts = new Context[MAX_GPUS];
std::atomic<int> running_loads;

bool is_eager() {
  const char* mode = getenv("CUDA_MODULE_LOADING");
  return mode && strcmp(mode, "EAGER") == 0;
}
}  // namespace

void fake::load_kernel(int device, const std::string& name) {
  std::lock_guard lock(contexts[device].mutex);
  if (contexts[device].kernels.insert(name).second && !is_eager()) {
    running_loads++;
    wait_for_tasks(device);
    running_loads--;
  }
}

void fake::wait_for_loads(int device) {
  std::lock_guard lock(contexts[device].mutex);
}

extern "C" int fake_running_loads() {
  return running_loads;
}
