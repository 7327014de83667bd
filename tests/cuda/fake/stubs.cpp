// Calls whose arguments do not matter. Any call that the fake does not define reaches NVIDIA's
// own libraries, where it fails for lack of a driver.
#include <cstdio>

constexpr int NVML_NOT_SUPPORTED = 3;
constexpr int NCCL_INVALID_USAGE = 5;

static int refuse(const char* name, int error) {
  fprintf(stderr, "fake CUDA: %s is not supported\n", name);
  return error;
}

#define RETURN(name, result) extern "C" int name() { return result; }
#define ACCEPT(name) RETURN(name, 0)
#define REFUSE(name) RETURN(name, refuse(#name, NCCL_INVALID_USAGE))

// There is nothing to set up.
ACCEPT(__cudaRegisterFatBinaryEnd)
ACCEPT(__cudaRegisterVar)
ACCEPT(__cudaUnregisterFatBinary)
ACCEPT(cudaThreadExchangeStreamCaptureMode)
ACCEPT(cuLogsRegisterCallback)
ACCEPT(cuLogsUnregisterCallback)
ACCEPT(nvmlInit)
ACCEPT(nvmlInit_v2)
ACCEPT(ncclCommDeregister)

// Streams, graphs and reductions live until the process ends.
ACCEPT(cudaStreamDestroy)
ACCEPT(cudaGraphDestroy)
ACCEPT(cudaGraphExecDestroy)
ACCEPT(cudaGraphRetainUserObject)
ACCEPT(cudaUserObjectCreate)
ACCEPT(cudaUserObjectRelease)
ACCEPT(ncclRedOpDestroy)

// torch requires these to exist.
RETURN(nvmlDeviceGetComputeRunningProcesses, NVML_NOT_SUPPORTED)
RETURN(nvmlDeviceGetGpuFabricInfoV, NVML_NOT_SUPPORTED)
RETURN(nvmlDeviceGetHandleByPciBusId_v2, NVML_NOT_SUPPORTED)
RETURN(nvmlDeviceGetNvLinkRemoteDeviceType, NVML_NOT_SUPPORTED)
RETURN(nvmlDeviceGetNvLinkRemotePciInfo_v2, NVML_NOT_SUPPORTED)
RETURN(nvmlSystemGetCudaDriverVersion_v2, NVML_NOT_SUPPORTED)

// The real NCCL would take the fake's communicators for its own.
REFUSE(ncclCommGetUniqueId)
REFUSE(ncclCommGrow)
REFUSE(ncclCommInitAll)
REFUSE(ncclCommMemStats)
REFUSE(ncclCommResume)
REFUSE(ncclCommShrink)
REFUSE(ncclCommSuspend)
REFUSE(ncclCommWindowRegister)
REFUSE(ncclDevCommCreate)
REFUSE(ncclGroupSimulateEnd)
REFUSE(ncclSignal)
REFUSE(ncclWaitSignal)
