// The life cycle of a communicator. Creating and splitting need all ranks.
#include "communicator.h"

#include <sys/random.h>
#include <unistd.h>

using namespace fake;

// Its buffers lie outside of torch's allocator, so torch's cache can leave no room for them.
constexpr size_t COMMUNICATOR_BYTES = 400 << 20;
static std::atomic<int64_t> communicators;

extern "C" int64_t fake_communicators() {
  return communicators;
}

// The calls of a communicator run in order, even on different streams.
void ncclComm::launch(cudaStream_t stream, Task call) {
  if (stream->capture) {
    stream->capture->nodes.push_back([this, call](cudaStream_t other) { launch(other, call); });
    return;
  }
  wait_for_loads(device);
  std::lock_guard lock(mutex);
  last_call = stream->push([call, previous = last_call] {
    previous.wait();
    call();
  });
}

static ncclResult_t start(ncclComm_t comm, bool is_blocking) {
  communicators++;
  if (is_blocking) {
    comm->status = comm->connect();
    return comm->status;
  }
  comm->connecting = std::thread([comm] { comm->status = comm->connect(); });
  return ncclInProgress;
}

ncclResult_t ncclGetUniqueId(ncclUniqueId* id) {
  return getentropy(id, sizeof *id) == 0 ? ncclSuccess : ncclSystemError;
}

ncclResult_t ncclCommInitRankConfig(ncclComm_t* comm, int size, ncclUniqueId id, int rank,
                                    ncclConfig_t* config) {
  if (initialize() != cudaSuccess || !take_memory(use_device(), COMMUNICATOR_BYTES)) {
    return ncclUnhandledCudaError;
  }
  load_kernel(use_device(), "NCCL");  // its first communicator loads all of its kernels
  *comm = new ncclComm{std::string(id.internal, sizeof id), rank, size, use_device()};
  return start(*comm, !config || config->blocking);
}

ncclResult_t ncclCommInitRank(ncclComm_t* comm, int size, ncclUniqueId id, int rank) {
  return ncclCommInitRankConfig(comm, size, id, rank, nullptr);
}

ncclResult_t ncclCommInitRankScalable(ncclComm_t* comm, int size, int rank, int, ncclUniqueId* ids,
                                      ncclConfig_t* config) {
  return ncclCommInitRankConfig(comm, size, ids[0], rank, config);
}

// This blocks even if the configuration asks it not to.
ncclResult_t ncclCommSplit(ncclComm_t parent, int color, int key, ncclComm_t* child,
                           ncclConfig_t*) {
  std::pair own_order(key, parent->rank);
  auto members = parent->gather(SETUP, std::pair(color, own_order));
  parent->splits++;
  *child = nullptr;
  if (members.empty() || color == NCCL_SPLIT_NOCOLOR) {
    return members.empty() ? ncclRemoteError : ncclSuccess;
  }
  if (!take_memory(parent->device, COMMUNICATOR_BYTES)) {
    return ncclUnhandledCudaError;
  }
  int rank = 0;
  int size = 0;
  for (auto& [other_color, order] : members) {
    size += other_color == color;
    rank += other_color == color && order < own_order;
  }
  auto name = parent->name + "/" + std::to_string(parent->splits) + "/" + std::to_string(color);
  *child = new ncclComm{name, rank, size, parent->device};
  return start(*child, /*is_blocking=*/true);
}

ncclResult_t ncclCommFinalize(ncclComm_t comm) {
  if (comm) {
    std::unique_lock lock(comm->mutex);
    Position last = comm->last_call;
    lock.unlock();
    last.wait();
  }
  return ncclSuccess;
}

// The object is kept, since other threads may still ask for its status.
ncclResult_t ncclCommAbort(ncclComm_t comm) {
  if (!comm || comm->is_aborted.exchange(true)) {
    return ncclSuccess;
  }
  if (comm->connecting.joinable()) {
    comm->connecting.join();
  }
  ncclCommFinalize(comm);
  for (auto& channels : comm->sockets) {
    for (int connection : channels) {
      close(connection);
    }
  }
  return_memory(comm->device, COMMUNICATOR_BYTES);
  communicators--;
  return ncclSuccess;
}

extern "C" ncclResult_t ncclCommRevoke(ncclComm_t comm, int) {
  return ncclCommAbort(comm);
}

ncclResult_t ncclCommDestroy(ncclComm_t comm) {
  ncclCommFinalize(comm);
  return ncclCommAbort(comm);
}

ncclResult_t ncclCommGetAsyncError(ncclComm_t comm, ncclResult_t* status) {
  *status = comm ? comm->status.load() : ncclSuccess;
  return ncclSuccess;
}

ncclResult_t ncclCommCount(ncclComm_t comm, int* size) {
  *size = comm->size;
  return ncclSuccess;
}

ncclResult_t ncclCommUserRank(ncclComm_t comm, int* rank) {
  *rank = comm->rank;
  return ncclSuccess;
}

ncclResult_t ncclCommRegister(ncclComm_t, void* buffer, size_t, void** handle) {
  *handle = buffer;
  return ncclSuccess;
}

ncclResult_t ncclMemAlloc(void** buffer, size_t size) {
  return cudaMalloc(buffer, size) == cudaSuccess ? ncclSuccess : ncclUnhandledCudaError;
}

ncclResult_t ncclMemFree(void* buffer) {
  return cudaFree(buffer) == cudaSuccess ? ncclSuccess : ncclUnhandledCudaError;
}
