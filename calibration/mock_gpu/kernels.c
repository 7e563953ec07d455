/* Kernels, streams, events and graphs. A kernel does nothing, and has finished once it is launched.
 *
 * Events read a made-up clock, which only gives benchmarks positive times to compute with. With a
 * lag, an event is pending until that many further kernels were launched or the host has waited.
 * The allocator then reuses blocks between streams as late as on a GPU that is behind the host.
 */
#include "mock.h"

#include <cuda.h>

enum { KERNEL_NANOSECONDS = 10000, BYTES_PER_NANOSECOND = 100 };

struct CUevent_st {
  int64_t nanoseconds, num_launched;
};

static _Atomic int64_t clock_nanoseconds, num_launched, num_awaited;
static cudaStream_t capturing_stream;
static unsigned long long num_captures;

void launch_kernel(size_t num_bytes) {
  clock_nanoseconds += KERNEL_NANOSECONDS + num_bytes / BYTES_PER_NANOSECOND;
  num_launched++;
}

/* Defines a function that launches a kernel. Its C name differs from its symbol, so that it need
 * not repeat the parameters in NVIDIA's declaration. */
#define DEFINE_LAUNCH(symbol)                    \
  int launch_by_##symbol(void) __asm__(#symbol); \
  int launch_by_##symbol(void) {                 \
    launch_kernel(0);                            \
    return 0;                                    \
  }

DEFINE_LAUNCH(__cudaLaunchKernel)
DEFINE_LAUNCH(cudaLaunchKernel)
DEFINE_LAUNCH(cudaLaunchKernelExC)
DEFINE_LAUNCH(cudaGraphLaunch)
DEFINE_LAUNCH(cuLaunchKernel)
DEFINE_LAUNCH(cublasGemmEx)
DEFINE_LAUNCH(cublasGemmStridedBatchedEx)
DEFINE_LAUNCH(cublasSgemm_v2)
DEFINE_LAUNCH(cublasLtMatmul)
DEFINE_LAUNCH(cudnnBackendExecute)
DEFINE_LAUNCH(cudnnRNNForward)

/* nvcc generates calls of these two for every source file and every kernel. */

void **__cudaRegisterFatBinary(void *binary) { return create_handle(); }

cudaError_t __cudaGetKernel(cudaKernel_t *kernel, const void *function) {
  *kernel = (cudaKernel_t)function;
  return cudaSuccess;
}

/* Torch compiles some element-wise kernels with NVRTC, and loads them through the driver. */

CUresult cuModuleLoadData(CUmodule *module, const void *image) {
  *module = create_handle();
  return CUDA_SUCCESS;
}

CUresult cuModuleGetFunction(CUfunction *function, CUmodule module, const char *name) {
  *function = create_handle();
  return CUDA_SUCCESS;
}

CUresult cuFuncSetAttribute(CUfunction function, CUfunction_attribute attribute, int value) {
  return CUDA_SUCCESS;
}

cudaError_t cudaFuncGetAttributes(struct cudaFuncAttributes *attributes, const void *function) {
  const int capability = read_setting("REHEARSAL_MOCK_CAPABILITY");
  /* Only the leading fields are set, as a caller may have been built with a shorter structure. */
  attributes->sharedSizeBytes = attributes->constSizeBytes = attributes->localSizeBytes = 0;
  attributes->maxThreadsPerBlock = 1024;
  attributes->numRegs = 32;
  /* Torch has no binaries for Ada, which runs Ampere's, and CUB rejects a version that it lacks. */
  attributes->ptxVersion = attributes->binaryVersion = capability == 89 ? 86 : capability;
  return cudaSuccess;
}

cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessor(int *num_blocks, const void *function,
                                                          int block_size, size_t shared_bytes) {
  *num_blocks = 2;
  return cudaSuccess;
}

cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(
    int *num_blocks, const void *function, int block_size, size_t shared_bytes, unsigned int flags) {
  return cudaOccupancyMaxActiveBlocksPerMultiprocessor(num_blocks, function, block_size, 0);
}

/* Streams and events */

cudaError_t cudaDeviceGetStreamPriorityRange(int *least, int *greatest) {
  *least = 0;
  *greatest = -5;
  return cudaSuccess;
}

cudaError_t cudaStreamCreate(cudaStream_t *stream) {
  *stream = create_handle();
  return cudaSuccess;
}

cudaError_t cudaStreamCreateWithFlags(cudaStream_t *stream, unsigned int flags) {
  return cudaStreamCreate(stream);
}

cudaError_t cudaStreamCreateWithPriority(cudaStream_t *stream, unsigned int flags, int priority) {
  return cudaStreamCreate(stream);
}

cudaError_t cudaEventCreate(cudaEvent_t *event) {
  *event = calloc(1, sizeof **event);
  return cudaSuccess;
}

cudaError_t cudaEventCreateWithFlags(cudaEvent_t *event, unsigned int flags) {
  return cudaEventCreate(event);
}

cudaError_t cudaEventDestroy(cudaEvent_t event) {
  free(event);
  return cudaSuccess;
}

cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
  event->nanoseconds = ++clock_nanoseconds; /* so that no two events are simultaneous */
  event->num_launched = num_launched;
  return cudaSuccess;
}

cudaError_t cudaEventQuery(cudaEvent_t event) {
  const bool is_recent = event->num_launched > num_launched - read_setting("REHEARSAL_MOCK_LAG");
  return is_recent && event->num_launched > num_awaited ? cudaErrorNotReady : cudaSuccess;
}

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned int flags) {
  return cudaEventRecord(event, stream);
}

cudaError_t cudaEventElapsedTime(float *milliseconds, cudaEvent_t start, cudaEvent_t end) {
  *milliseconds = 1e-6 * (end->nanoseconds - start->nanoseconds);
  return cudaSuccess;
}

/* As on a GPU, the host must not wait while a graph is captured. */

static cudaError_t await_kernels(int64_t count) {
  if (count > num_awaited) num_awaited = count;
  return capturing_stream != NULL ? cudaErrorStreamCaptureUnsupported : cudaSuccess;
}

cudaError_t cudaDeviceSynchronize(void) { return await_kernels(num_launched); }

cudaError_t cudaStreamSynchronize(cudaStream_t stream) { return cudaDeviceSynchronize(); }

cudaError_t cudaEventSynchronize(cudaEvent_t event) { return await_kernels(event->num_launched); }

/* CUDA graphs */

cudaError_t cudaStreamBeginCapture(cudaStream_t stream, enum cudaStreamCaptureMode mode) {
  capturing_stream = stream;
  num_captures++;
  return cudaSuccess;
}

cudaError_t cudaStreamEndCapture(cudaStream_t stream, cudaGraph_t *graph) {
  capturing_stream = NULL;
  *graph = create_handle();
  return cudaSuccess;
}

cudaError_t cudaStreamIsCapturing(cudaStream_t stream, enum cudaStreamCaptureStatus *status) {
  const bool is_capturing = stream != NULL && stream == capturing_stream;
  *status = is_capturing ? cudaStreamCaptureStatusActive : cudaStreamCaptureStatusNone;
  return cudaSuccess;
}

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, enum cudaStreamCaptureStatus *status,
                                     unsigned long long *id, cudaGraph_t *graph,
                                     const cudaGraphNode_t **dependencies,
                                     const cudaGraphEdgeData **edges, size_t *num_dependencies) {
  if (id != NULL) *id = num_captures;
  if (graph != NULL) *graph = (cudaGraph_t)&num_captures;
  return cudaStreamIsCapturing(stream, status);
}

cudaError_t cudaGraphGetNodes(cudaGraph_t graph, cudaGraphNode_t *nodes, size_t *num_nodes) {
  *num_nodes = 1; /* torch warns about an empty graph */
  return cudaSuccess;
}

cudaError_t cudaGraphInstantiate(cudaGraphExec_t *executable, cudaGraph_t graph,
                                 unsigned long long flags) {
  *executable = create_handle();
  return cudaSuccess;
}

cudaError_t cudaGraphInstantiateWithFlags(cudaGraphExec_t *executable, cudaGraph_t graph,
                                          unsigned long long flags) {
  return cudaGraphInstantiate(executable, graph, flags);
}
