// The GPUs of a machine and their contexts, as the runtime, the driver and NVML describe them.
#include <pthread.h>

#include <atomic>
#include <cstring>
#include <sstream>
#include <utility>

#include "runtime.h"

using namespace fake;

constexpr int COMPUTE_CAPABILITY = 8;
static thread_local int current_device = 0;
static thread_local cudaError_t last_error = cudaSuccess;
static std::atomic<int> contexts;  // a bit for each device
static bool is_bad_fork = false;
static std::atomic<int> refused_calls;

static std::vector<int> read_visible() {
  std::vector<int> found;
  if (const char* chosen = getenv("CUDA_VISIBLE_DEVICES")) {
    std::istringstream text(chosen);
    for (int index; text >> index && 0 <= index && index < count_gpus(); text.ignore()) {
      found.push_back(index);
    }
  } else {
    for (int index = 0; index < count_gpus(); index++) {
      found.push_back(index);
    }
  }
  return found;
}

static const std::vector<int>& get_visible() {
  static auto& visible = *new std::vector(read_visible());  // CUDA reads the variable once
  return visible;
}

static int get_first_gpu() {
  return int(read_number("FAKE_MACHINE", 0)) * MAX_GPUS;
}

double fake::read_number(const char* variable, double otherwise) {
  return getenv(variable) ? atof(getenv(variable)) : otherwise;
}

int fake::count_gpus() {
  return int(read_number("FAKE_GPUS", 2));
}

int fake::use_device() {
  contexts |= 1 << current_device;
  return current_device;
}

int fake::identify_gpu(int device) {
  return get_first_gpu() + get_visible().at(device);
}

cudaError_t fake::fail(cudaError_t error) {
  last_error = error;
  return error;
}

cudaError_t fake::initialize() {
  [[maybe_unused]] static int once = pthread_atfork(nullptr, nullptr, [] { is_bad_fork = true; });
  if (is_bad_fork) {
    refused_calls++;
    return fail(cudaErrorInitializationError);
  }
  return cudaSuccess;
}

extern "C" {
int fake_refused_calls() {  // in a forked child; destructors may ignore their errors
  return refused_calls;
}

int fake_contexts() {
  return contexts;
}

cudaError_t cudaGetLastError() {
  return std::exchange(last_error, cudaSuccess);
}

cudaError_t cudaPeekAtLastError() {
  return last_error;
}

cudaError_t cudaDriverGetVersion(int* version) {
  *version = CUDART_VERSION;
  return cudaSuccess;
}

cudaError_t cudaRuntimeGetVersion(int* version) {
  return cudaDriverGetVersion(version);
}

cudaError_t cudaGetDeviceCount(int* count) {
  *count = get_visible().size();
  return *count ? cudaSuccess : fail(cudaErrorNoDevice);
}

cudaError_t cudaGetDevice(int* device) {
  INITIALIZE_OR_RETURN();
  *device = current_device;
  return cudaSuccess;
}

cudaError_t cudaSetDevice(int device) {
  INITIALIZE_OR_RETURN();
  if (size_t(device) >= get_visible().size()) {
    return fail(cudaErrorInvalidDevice);
  }
  current_device = device;
  use_device();
  return cudaSuccess;
}

cudaError_t cudaGetDeviceProperties(cudaDeviceProp* properties, int device) {
  *properties = {};
  strcpy(properties->name, "Fake A100");
  properties->uuid.bytes[15] = identify_gpu(device);
  properties->pciBusID = 1 + get_visible().at(device);
  properties->major = COMPUTE_CAPABILITY;
  properties->totalGlobalMem = MEMORY_BYTES;
  properties->multiProcessorCount = 108;
  properties->warpSize = 32;
  properties->maxThreadsPerBlock = 1024;
  properties->maxThreadsPerMultiProcessor = 2048;
  return cudaSuccess;
}

cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr attribute, int) {
  *value = attribute == cudaDevAttrComputeCapabilityMajor ? COMPUTE_CAPABILITY : 0;
  return cudaSuccess;
}

cudaError_t cudaDeviceGetPCIBusId(char* text, int size, int device) {
  snprintf(text, size, "0000:%02x:00.0", 1 + get_visible().at(device));
  return cudaSuccess;
}

cudaError_t cudaDeviceCanAccessPeer(int* can_access, int, int) {
  *can_access = false;
  return cudaSuccess;
}

int cuDevicePrimaryCtxGetState(int device, unsigned* flags, int* is_active) {
  *flags = 0;
  *is_active = (contexts >> device) & 1;
  return cudaSuccess;
}

int cuCtxGetCurrent(void** context) {
  *context = &contexts;  // torch only compares it with null
  return cudaSuccess;
}

int cuDeviceGet(int* device, int index) {
  *device = index;
  return cudaSuccess;
}

int cuDeviceGetAttribute(int* value, cudaDeviceAttr attribute, int device) {
  return cudaDeviceGetAttribute(value, attribute, device);
}

int nvmlDeviceGetCount_v2(int* count) {
  *count = count_gpus();
  return cudaSuccess;
}

int nvmlDeviceGetHandleByIndex_v2(int index, intptr_t* handle) {
  *handle = index + 1;  // not null
  return cudaSuccess;
}

int nvmlDeviceGetUUID(intptr_t handle, char* text, int size) {
  snprintf(text, size, "GPU-00000000-0000-0000-0000-%012lx", get_first_gpu() + handle - 1);
  return cudaSuccess;
}
}
