// What tests can ask about NCCL's launches and the host's waits. See cases/observations.py.
#include <pthread.h>

#include <atomic>
#include <cstring>

#include "communicator.h"

using namespace fake;

namespace {
struct Launch {
  uint64_t group;  // equal on all of its ranks
  int64_t ranks;
  const char* operation;
  int64_t bytes;
  bool is_aligned;
  char thread[16];
};

std::mutex launches_mutex;
auto& launches = *new std::vector<Launch>;
std::atomic<int64_t> host_waits;
std::atomic<CallObserver> call_observer;
}  // namespace

void fake::record_launch(const ncclComm& comm, const char* operation, size_t bytes,
                         bool is_aligned) {
  Launch launch{std::hash<std::string>()(comm.name), comm.size, operation, int64_t(bytes),
                is_aligned};
  pthread_getname_np(pthread_self(), launch.thread, sizeof launch.thread);
  std::lock_guard lock(launches_mutex);
  launches.push_back(launch);
}

void fake::observe_call(const char* operation, const char* input, size_t bytes) {
  if (CallObserver observer = call_observer) {
    observer(operation, input, bytes);
  }
}

void fake::record_wait(bool is_for_event) {
  char thread[16];
  pthread_getname_np(pthread_self(), thread, sizeof thread);
  bool is_in_background = is_for_event && std::string(thread).starts_with("gradsum-");
  if (!is_in_background) {
    host_waits++;
  }
}

extern "C" {
int64_t fake_count_launches() {
  std::lock_guard lock(launches_mutex);
  return launches.size();
}

void fake_read_launch(int index, void* target) {
  std::lock_guard lock(launches_mutex);
  memcpy(target, &launches.at(index), sizeof(Launch));
}

int64_t fake_host_waits() {
  return host_waits;
}

void fake_observe_calls(CallObserver observer) {
  call_observer = observer;
}
}
