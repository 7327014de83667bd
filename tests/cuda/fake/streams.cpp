// Streams and events. All streams are non-blocking, as torch's are.
#include <thread>

#include "runtime.h"

using namespace fake;
using Clock = std::chrono::steady_clock;

struct CUevent_st {
  int device;
  bool is_timed;
  Position position;
  cudaGraph_t capture = nullptr;
  std::shared_ptr<Clock::time_point> time;  // the task that sets it may outlive the event
};

static std::recursive_mutex registry_mutex;  // also guards the events
static auto& all_streams = *new std::vector<cudaStream_t>;
static cudaStream_t default_streams[MAX_GPUS];

template <class T>
static T snapshot(const T& guarded) {
  std::lock_guard lock(registry_mutex);
  return guarded;
}

bool Position::is_reached() const {
  if (!stream) {
    return true;
  }
  std::lock_guard lock(stream->mutex);
  return stream->finished >= count;
}

void Position::wait() const {
  if (stream) {
    std::unique_lock lock(stream->mutex);
    stream->changed.wait(lock, [&] { return stream->finished >= count; });
  }
}

Position CUstream_st::push(Task task) {
  std::lock_guard lock(mutex);
  if (capture) {
    capture->nodes.push_back([task](cudaStream_t stream) { stream->push(task); });
    return {};
  }
  if (queued == 0) {  // torch creates over a hundred streams, and uses few
    std::thread(&CUstream_st::run, this).detach();
  }
  tasks.push_back(std::move(task));
  changed.notify_all();
  return {this, ++queued};
}

Position CUstream_st::get_end() {
  std::lock_guard lock(mutex);
  return {this, queued};
}

bool CUstream_st::is_idle() {
  return !capture && get_end().is_reached();
}

void CUstream_st::run() {
  // The delay lets the host run ahead, which exposes missing waits.
  std::chrono::duration<double, std::micro> delay(read_number("FAKE_DELAY_US", 200));
  std::unique_lock lock(mutex);
  while (true) {
    changed.wait(lock, [&] { return !tasks.empty(); });
    Task task = std::move(tasks.front());
    tasks.pop_front();
    lock.unlock();
    std::this_thread::sleep_for(delay);
    task();
    task = nullptr;  // not under the lock, since freeing a tensor can call the runtime
    lock.lock();
    finished++;
    changed.notify_all();
  }
}

cudaStream_t fake::resolve(cudaStream_t stream) {
  if (stream && stream != cudaStreamLegacy && stream != cudaStreamPerThread) {
    return stream;
  }
  std::lock_guard lock(registry_mutex);
  cudaStream_t& chosen = default_streams[use_device()];
  if (!chosen) {
    cudaStreamCreateWithFlags(&chosen, 0);
  }
  return chosen;
}

cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* greatest) {
  *least = 0;
  *greatest = -5;
  return cudaSuccess;
}

cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned, int priority) {
  INITIALIZE_OR_RETURN();
  std::lock_guard lock(registry_mutex);
  *stream = new CUstream_st{use_device(), priority};
  all_streams.push_back(*stream);
  return cudaSuccess;
}

cudaError_t cudaStreamCreateWithFlags(cudaStream_t* stream, unsigned flags) {
  return cudaStreamCreateWithPriority(stream, flags, 0);
}

cudaError_t cudaStreamGetPriority(cudaStream_t stream, int* priority) {
  INITIALIZE_OR_RETURN();
  *priority = resolve(stream)->priority;
  return cudaSuccess;
}

cudaError_t cudaStreamQuery(cudaStream_t stream) {
  INITIALIZE_OR_RETURN();
  return resolve(stream)->is_idle() ? cudaSuccess : cudaErrorNotReady;
}

cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
  INITIALIZE_OR_RETURN();
  if (resolve(stream)->capture) {
    return fail(cudaErrorStreamCaptureUnsupported);
  }
  record_wait(/*is_for_event=*/false);
  resolve(stream)->get_end().wait();
  return cudaSuccess;
}

cudaError_t fake::synchronize(int device) {
  for (cudaStream_t stream : snapshot(all_streams)) {
    if (stream->device == device && cudaStreamSynchronize(stream) != cudaSuccess) {
      return cudaPeekAtLastError();
    }
  }
  return cudaSuccess;
}

void fake::wait_for_tasks(int device) {
  for (cudaStream_t stream : snapshot(all_streams)) {
    if (stream->device == device) {
      stream->get_end().wait();
    }
  }
}

cudaError_t cudaDeviceSynchronize() {
  INITIALIZE_OR_RETURN();
  return synchronize(use_device());
}

cudaError_t cudaLaunchHostFunc(cudaStream_t stream, cudaHostFn_t call, void* data) {
  INITIALIZE_OR_RETURN();
  resolve(stream)->push([=] { call(data); });
  return cudaSuccess;
}

cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned flags) {
  INITIALIZE_OR_RETURN();
  *event = new CUevent_st{use_device(), !(flags & cudaEventDisableTiming)};
  return cudaSuccess;
}

cudaError_t cudaEventCreate(cudaEvent_t* event) {
  return cudaEventCreateWithFlags(event, cudaEventDefault);
}

cudaError_t cudaEventDestroy(cudaEvent_t event) {
  INITIALIZE_OR_RETURN();
  delete event;
  return cudaSuccess;
}

cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
  INITIALIZE_OR_RETURN();
  stream = resolve(stream);
  if (stream->device != event->device) {
    return fail(cudaErrorInvalidResourceHandle);
  }
  std::lock_guard lock(registry_mutex);
  if (event->is_timed) {
    event->time = std::make_shared<Clock::time_point>();
    stream->push([time = event->time] { *time = Clock::now(); });
  }
  event->position = stream->get_end();
  event->capture = stream->capture;
  return cudaSuccess;
}

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned flags) {
  return flags ? fail(cudaErrorNotSupported) : cudaEventRecord(event, stream);
}

cudaError_t cudaEventQuery(cudaEvent_t event) {
  INITIALIZE_OR_RETURN();
  if (snapshot(event->capture)) {
    return fail(cudaErrorCapturedEvent);
  }
  return snapshot(event->position).is_reached() ? cudaSuccess : cudaErrorNotReady;
}

cudaError_t cudaEventSynchronize(cudaEvent_t event) {
  INITIALIZE_OR_RETURN();
  record_wait(/*is_for_event=*/true);
  snapshot(event->position).wait();
  return snapshot(event->capture) ? fail(cudaErrorCapturedEvent) : cudaSuccess;
}

cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned) {
  INITIALIZE_OR_RETURN();
  stream = resolve(stream);
  std::lock_guard lock(registry_mutex);
  if (event->capture && !event->capture->streams.empty()) {  // the stream joins the capture
    stream->capture = event->capture;
    stream->capture->streams.push_back(stream);
  } else if (!event->position.is_reached()) {
    stream->push([position = event->position] { position.wait(); });
  }
  return cudaSuccess;
}

cudaError_t cudaEventElapsedTime(float* milliseconds, cudaEvent_t start, cudaEvent_t end) {
  INITIALIZE_OR_RETURN();
  if (!start->time || !end->time) {
    return fail(cudaErrorInvalidResourceHandle);
  }
  if (cudaEventQuery(start) != cudaSuccess || cudaEventQuery(end) != cudaSuccess) {
    return cudaErrorNotReady;
  }
  *milliseconds = std::chrono::duration<float, std::milli>(*end->time - *start->time).count();
  return cudaSuccess;
}
