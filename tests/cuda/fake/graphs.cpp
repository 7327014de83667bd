// Captures. A replay runs all nodes on one stream in the order of their launches, so it shows no
// race within a graph. Capture modes are ignored: other streams remain free to do anything.
#include "runtime.h"

using namespace fake;

cudaError_t cudaStreamBeginCapture(cudaStream_t stream, cudaStreamCaptureMode) {
  INITIALIZE_OR_RETURN();
  stream = resolve(stream);
  stream->capture = new CUgraph_st{.streams = {stream}};
  return cudaSuccess;
}

cudaError_t cudaStreamEndCapture(cudaStream_t stream, cudaGraph_t* graph) {
  INITIALIZE_OR_RETURN();
  *graph = resolve(stream)->capture;
  if (!*graph) {
    return fail(cudaErrorIllegalState);
  }
  for (cudaStream_t member : (*graph)->streams) {
    member->capture = nullptr;
  }
  (*graph)->streams.clear();
  return cudaSuccess;
}

cudaError_t cudaStreamIsCapturing(cudaStream_t stream, cudaStreamCaptureStatus* status) {
  INITIALIZE_OR_RETURN();
  bool is_active = stream && resolve(stream)->capture;
  *status = is_active ? cudaStreamCaptureStatusActive : cudaStreamCaptureStatusNone;
  return cudaSuccess;
}

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus* status,
                                     unsigned long long* id, cudaGraph_t* graph,
                                     const cudaGraphNode_t**,
#if CUDART_VERSION >= 13000
                                     const cudaGraphEdgeData**,
#endif
                                     size_t* dependencies) {
  INITIALIZE_OR_RETURN();
  cudaGraph_t capture = stream ? resolve(stream)->capture : nullptr;
  if (id) {
    *id = uintptr_t(capture);  // unique, since graphs are never freed
  }
  if (graph) {
    *graph = capture;
  }
  if (dependencies) {
    *dependencies = 0;  // these graphs have no edges
  }
  return cudaStreamIsCapturing(stream, status);
}

cudaError_t cudaGraphGetNodes(cudaGraph_t graph, cudaGraphNode_t* nodes, size_t* count) {
  *count = graph->nodes.size();
  return nodes ? fail(cudaErrorNotSupported) : cudaSuccess;
}

cudaError_t cudaGraphInstantiateWithFlags(cudaGraphExec_t* executable, cudaGraph_t graph,
                                          unsigned long long) {
  *executable = cudaGraphExec_t(graph);
  return cudaSuccess;
}

cudaError_t cudaGraphLaunch(cudaGraphExec_t executable, cudaStream_t stream) {
  INITIALIZE_OR_RETURN();
  for (auto& node : cudaGraph_t(executable)->nodes) {
    node(resolve(stream));
  }
  return cudaSuccess;
}
