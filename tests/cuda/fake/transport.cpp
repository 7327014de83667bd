// The sockets of a communicator. As with NCCL, what cannot finish blocks until an abort.
#include <fcntl.h>
#include <poll.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include <set>

#include "communicator.h"

using namespace fake;

static std::atomic<int64_t> crossing_bytes;

// Each rank sends directly to each peer, so this is more than a ring sends between machines.
extern "C" int64_t fake_crossing_bytes() {
  return crossing_bytes;
}

struct Greeting {
  int rank;
  int channel;
};

static int check(int result) {
  if (result < 0) {
    perror("fake NCCL: cannot open a socket in FAKE_DIR");
    abort();
  }
  return result;
}

// An address has about 100 characters, so it names the directory by a descriptor.
static sockaddr_un locate(int directory, const std::string& name, int rank) {
  sockaddr_un address{AF_UNIX};
  snprintf(address.sun_path, sizeof address.sun_path, "/proc/self/fd/%d/nccl-%zx.%d", directory,
           std::hash<std::string>()(name), rank);
  return address;
}

static int dial(const ncclComm& comm, sockaddr_un address, Greeting greeting) {
  int connection = check(socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0));
  while (connect(connection, (sockaddr*)&address, sizeof address) != 0 && !comm.is_aborted) {
    std::this_thread::sleep_for(POLL_INTERVAL);
  }
  send(connection, &greeting, sizeof greeting, MSG_NOSIGNAL);
  return connection;
}

static void accept_peers(ncclComm& comm, int listener) {
  int missing = CHANNELS * (comm.size - comm.rank);
  pollfd wait{listener, POLLIN};
  while (missing && !comm.is_aborted) {
    if (poll(&wait, 1, POLL_INTERVAL.count()) > 0) {
      int connection = check(accept4(listener, nullptr, nullptr, SOCK_CLOEXEC));
      Greeting greeting;
      if (TEMP_FAILURE_RETRY(recv(connection, &greeting, sizeof greeting, MSG_WAITALL)) > 0) {
        comm.sockets[greeting.rank][greeting.channel] = connection;
        missing--;
      }
    }
  }
}

// Ranks with different values of NCCL_HOSTID count as different machines, even on one GPU.
static int read_host_offset() {
  const char* host = getenv("NCCL_HOSTID");
  return host ? std::hash<std::string>()(host) % 1000000 * MAX_GPUS : 0;
}

ncclResult_t ncclComm::connect() {
  const char* path = getenv("FAKE_DIR");
  int directory = check(open(path ? path : P_tmpdir, O_PATH | O_CLOEXEC));
  sockaddr_un own = locate(directory, name, rank);
  int listener = check(socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0));
  check(bind(listener, (sockaddr*)&own, sizeof own));
  check(listen(listener, CHANNELS * size));
  sockets.assign(size + 1, {-1, -1, -1});
  for (int peer = 0; peer <= rank; peer++) {
    for (int channel = 0; channel < CHANNELS; channel++) {
      int connection = dial(*this, locate(directory, name, peer), {rank, channel});
      sockets[peer == rank ? size : peer][channel] = connection;
    }
  }
  accept_peers(*this, listener);
  unlink(own.sun_path);
  close(listener);
  close(directory);
  gpus = gather(SETUP, identify_gpu(device) + read_host_offset());
  if (std::set(gpus.begin(), gpus.end()).size() < gpus.size()) {
    fputs("fake NCCL: two ranks have one GPU\n", stderr);
    return ncclInvalidUsage;
  }
  return gpus.empty() ? ncclRemoteError : ncclSuccess;
}

bool ncclComm::is_remote(int peer) const {
  return !gpus.empty() && gpus[peer] / MAX_GPUS != gpus[rank] / MAX_GPUS;
}

void ncclComm::hang() const {
  while (!is_aborted) {
    std::this_thread::sleep_for(POLL_INTERVAL);
  }
}

bool ncclComm::exchange(Channel channel, std::vector<Transfer> transfers) {
  while (!is_aborted) {
    std::set<std::pair<Direction, int>> occupied;  // transfers on one socket keep their order
    std::vector<pollfd> waits;
    for (auto& [direction, peer, data, bytes] : transfers) {
      if (bytes == 0 || occupied.contains({direction, peer})) {
        continue;
      }
      bool sends = direction == SEND;
      int connection = sockets[sends && peer == rank ? size : peer][channel];
      ssize_t moved = sends ? send(connection, data, bytes, MSG_DONTWAIT | MSG_NOSIGNAL)
                            : recv(connection, data, bytes, MSG_DONTWAIT);
      if (moved > 0) {
        data += moved;
        bytes -= moved;
        crossing_bytes += sends && is_remote(peer) ? moved : 0;
      } else if (moved == 0 || errno != EAGAIN) {
        if (channel != SETUP) {
          status = is_remote(peer) ? ncclRemoteError : ncclSuccess;  // NVLink reports no dead peer
          hang();
        }
        return false;
      }
      if (bytes > 0) {
        occupied.insert({direction, peer});
        waits.push_back({connection, short(sends ? POLLOUT : POLLIN)});
      }
    }
    if (waits.empty()) {
      return true;
    }
    poll(waits.data(), waits.size(), POLL_INTERVAL.count());
  }
  return false;
}
