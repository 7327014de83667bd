// NCCL's collectives, sends and receives. They run on the thread of their stream.
#include <cstring>
#include <map>

#include "communicator.h"
#include "reductions.h"

using namespace fake;

namespace {
constexpr int ALL = -1;
constexpr int NO_REDUCTION = -1;
constexpr size_t ALIGNMENT = 16;  // NCCL's kernels are slow for other buffers
constexpr double BYTES_PER_MEGABIT = 1e6 / 8 * 1448 / 1514;  // TCP's payload in Ethernet frames

// Each sender gives each receiver `count` values: the same ones, unless it scatters.
struct Call {
  size_t count;
  ncclDataType_t type;
  int op = NO_REDUCTION;
  int sender = ALL;
  int receiver = ALL;
  bool scatters = false;

  bool operator==(const Call&) const = default;
};

struct Factor {
  uint64_t immediate;
  const void* on_device;
};

thread_local Factor latest_factor;  // torch creates one just before each call that uses it
thread_local int group_depth;
thread_local std::map<std::pair<ncclComm_t, cudaStream_t>, std::vector<Transfer>> grouped;

bool includes(int chosen, int rank) {
  return chosen == ALL || chosen == rank;
}

const char* name_operation(const Call& call) {
  bool reduces = call.op != NO_REDUCTION;
  if (call.sender != ALL) {
    return "broadcast";
  }
  if (call.receiver != ALL) {
    return reduces ? "reduce" : "gather";
  }
  if (call.scatters) {
    return reduces ? "reduce_scatter" : "all_to_all";
  }
  return reduces ? "all_reduce" : "all_gather";
}

// Return the time of an ideal NCCL on links of MBIT, if all groups of a machine share its link.
std::chrono::duration<double> estimate_time(ncclComm_t comm, Call call) {
  double rate = read_number("MBIT", 0) * BYTES_PER_MEGABIT;
  double local_ranks = 0;
  for (int peer = 0; peer < comm->size; peer++) {
    local_ranks += !comm->is_remote(peer);
  }
  if (rate == 0 || local_ranks == comm->size) {
    return {};
  }
  double bytes = call.count * TYPES[call.type].bytes;
  if (call.sender == ALL && call.receiver == ALL) {
    bool is_all_reduce = call.op != NO_REDUCTION && !call.scatters;  // sums in each machine first
    bytes *= is_all_reduce ? 2 * (1 - local_ranks / comm->size) : comm->size - 1;
  }
  return std::chrono::duration<double>(bytes * count_gpus() / local_ranks / rate);
}

void run(ncclComm_t comm, char* input, char* output, Call call, Factor factor) {
  size_t bytes = call.count * TYPES[call.type].bytes;
  observe_call(name_operation(call), input, call.scatters ? comm->size * bytes : bytes);
  for (const Call& other : comm->gather(COLLECTIVE, call)) {
    if (other != call) {
      fputs("fake NCCL: the ranks' calls differ\n", stderr);
      return comm->hang();
    }
  }
  auto due = std::chrono::steady_clock::now() + estimate_time(comm, call);
  std::vector<char> parts(call.sender == ALL ? comm->size * bytes : bytes);
  std::vector<Transfer> transfers;
  for (int peer = 0; peer < comm->size; peer++) {
    if (includes(call.sender, comm->rank) && includes(call.receiver, peer)) {
      transfers.push_back({SEND, peer, &input[call.scatters ? peer * bytes : 0], bytes});
    }
    if (includes(call.sender, peer) && includes(call.receiver, comm->rank)) {
      transfers.push_back({RECEIVE, peer, &parts[call.sender == ALL ? peer * bytes : 0], bytes});
    }
  }
  if (!comm->exchange(COLLECTIVE, transfers) || !includes(call.receiver, comm->rank)) {
    return;
  }
  if (call.op != NO_REDUCTION) {
    const void* scalar = factor.on_device ? factor.on_device : &factor.immediate;
    TYPES[call.type].reduce(parts.data(), call.count, comm->size, call.op, scalar);
    parts.resize(bytes);
  }
  std::this_thread::sleep_until(due);  // before the result appears, so that a missing wait shows
  memcpy(output, parts.data(), parts.size());
}

ncclResult_t launch(ncclComm_t comm, cudaStream_t stream, const void* in, void* out, Call call) {
  bool is_usable = !comm->is_aborted && comm->status != ncclInProgress;
  if (!is_usable || (call.op != NO_REDUCTION && !TYPES[call.type].reduce)) {
    return ncclInvalidArgument;
  }
  if (call.count > 0) {
    size_t bytes = call.count * TYPES[call.type].bytes;
    bool is_aligned = (bytes | uintptr_t(in) | uintptr_t(out)) % ALIGNMENT == 0;
    record_launch(*comm, name_operation(call), bytes, is_aligned);
    comm->launch(resolve(stream), [=, factor = latest_factor] {
      run(comm, to_host(in), to_host(out), call, factor);
    });
  }
  return ncclSuccess;
}

ncclResult_t add_transfer(ncclComm_t comm, cudaStream_t stream, Transfer transfer) {
  if (comm->is_aborted || transfer.peer < 0 || transfer.peer >= comm->size) {
    return ncclInvalidArgument;
  }
  record_launch(*comm, transfer.direction == SEND ? "send" : "receive", transfer.bytes, true);
  ncclGroupStart();
  grouped[{comm, resolve(stream)}].push_back(transfer);
  return ncclGroupEnd();
}
}  // namespace

extern "C" {
ncclResult_t ncclRedOpCreatePreMulSum(ncclRedOp_t* op, void* scalar, ncclDataType_t type,
                                      ncclScalarResidence_t residence, ncclComm_t) {
  latest_factor.on_device = residence == ncclScalarDevice ? to_host(scalar) : nullptr;
  memcpy(&latest_factor.immediate, to_host(scalar), TYPES[type].bytes);
  *op = ncclRedOp_t(PREMULTIPLIED_SUM);
  return ncclSuccess;
}

ncclResult_t ncclGroupStart() {
  group_depth++;
  return ncclSuccess;
}

ncclResult_t ncclGroupEnd() {
  if (group_depth == 0) {
    return ncclInvalidUsage;
  }
  if (--group_depth == 0) {
    for (auto& [key, transfers] : grouped) {
      auto [comm, stream] = key;
      comm->launch(stream, std::bind(&ncclComm::exchange, comm, POINT_TO_POINT, transfers));
    }
    grouped.clear();
  }
  return ncclSuccess;
}

ncclResult_t ncclSend(const void* in, size_t count, ncclDataType_t type, int peer, ncclComm_t comm,
                      cudaStream_t stream) {
  return add_transfer(comm, stream, {SEND, peer, to_host(in), count * TYPES[type].bytes});
}

ncclResult_t ncclRecv(void* out, size_t count, ncclDataType_t type, int peer, ncclComm_t comm,
                      cudaStream_t stream) {
  return add_transfer(comm, stream, {RECEIVE, peer, to_host(out), count * TYPES[type].bytes});
}

ncclResult_t ncclAllReduce(const void* in, void* out, size_t count, ncclDataType_t type,
                           ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) {
  return launch(comm, stream, in, out, {.count = count, .type = type, .op = op});
}

ncclResult_t ncclReduce(const void* in, void* out, size_t count, ncclDataType_t type,
                        ncclRedOp_t op, int root, ncclComm_t comm, cudaStream_t stream) {
  return launch(comm, stream, in, out, {.count = count, .type = type, .op = op, .receiver = root});
}

ncclResult_t ncclReduceScatter(const void* in, void* out, size_t count, ncclDataType_t type,
                               ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) {
  return launch(comm, stream, in, out, {.count = count, .type = type, .op = op, .scatters = true});
}

ncclResult_t ncclAllGather(const void* in, void* out, size_t count, ncclDataType_t type,
                           ncclComm_t comm, cudaStream_t stream) {
  return launch(comm, stream, in, out, {.count = count, .type = type});
}

ncclResult_t ncclAlltoAll(const void* in, void* out, size_t count, ncclDataType_t type,
                          ncclComm_t comm, cudaStream_t stream) {
  return launch(comm, stream, in, out, {.count = count, .type = type, .scatters = true});
}

ncclResult_t ncclGather(const void* in, void* out, size_t count, ncclDataType_t type,
                        int root, ncclComm_t comm, cudaStream_t stream) {
  return launch(comm, stream, in, out, {.count = count, .type = type, .receiver = root});
}

ncclResult_t ncclBroadcast(const void* in, void* out, size_t count, ncclDataType_t type,
                           int root, ncclComm_t comm, cudaStream_t stream) {
  return launch(comm, stream, in, out, {.count = count, .type = type, .sender = root});
}

ncclResult_t ncclBcast(void* buffer, size_t count, ncclDataType_t type, int root, ncclComm_t comm,
                       cudaStream_t stream) {
  return ncclBroadcast(buffer, buffer, count, type, root, comm, stream);
}

// These variants take tuning options as a last argument, which an alias never reads.
#define WITH_CONFIG(name) [[gnu::alias(#name)]] decltype(name) name##Alias asm(#name "Config")
WITH_CONFIG(ncclAllReduce);
WITH_CONFIG(ncclReduce);
WITH_CONFIG(ncclReduceScatter);
WITH_CONFIG(ncclAllGather);
WITH_CONFIG(ncclAlltoAll);
WITH_CONFIG(ncclGather);
WITH_CONFIG(ncclBroadcast);
}
