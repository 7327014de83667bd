// A communicator of NCCL, over Unix sockets in FAKE_DIR.
#pragma once
#include <nccl.h>

#include <array>
#include <atomic>
#include <string>
#include <thread>

#include "runtime.h"

namespace fake {
// A split runs on the host, beside the streams. Sends need not keep the order of collectives.
enum Channel { SETUP, COLLECTIVE, POINT_TO_POINT, CHANNELS };
enum Direction { SEND, RECEIVE };
constexpr std::chrono::milliseconds POLL_INTERVAL(10);  // at which a wait looks for an abort

struct Transfer {
  Direction direction;
  int peer;
  char* data;
  size_t bytes;
};

using CallObserver = void (*)(const char* operation, const char* input, size_t bytes);

void record_launch(const ncclComm& comm, const char* operation, size_t bytes, bool is_aligned);
void observe_call(const char* operation, const char* input, size_t bytes);  // before it runs
}  // namespace fake

struct ncclComm {
  std::string name;
  int rank;
  int size;
  int device;
  int splits = 0;
  std::vector<std::array<int, fake::CHANNELS>> sockets;  // by peer; the last sends to this rank
  std::vector<int> gpus;
  std::thread connecting;
  std::atomic<bool> is_aborted = false;
  std::atomic<ncclResult_t> status = ncclInProgress;
  std::mutex mutex;
  fake::Position last_call;

  ncclResult_t connect();
  bool is_remote(int peer) const;
  void hang() const;
  void launch(cudaStream_t stream, fake::Task call);

  // Run all transfers at once, and return whether they have finished.
  bool exchange(fake::Channel channel, std::vector<fake::Transfer> transfers);

  // Return the values of all ranks, or none after a failure.
  template <class T>
  std::vector<T> gather(fake::Channel channel, T own) {
    std::vector<T> all(size);
    std::vector<fake::Transfer> transfers;
    for (int peer = 0; peer < size; peer++) {
      transfers.push_back({fake::SEND, peer, (char*)&own, sizeof own});
      transfers.push_back({fake::RECEIVE, peer, (char*)&all[peer], sizeof own});
    }
    return exchange(channel, transfers) ? all : std::vector<T>();
  }
};
