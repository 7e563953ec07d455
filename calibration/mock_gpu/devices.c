/* The GPUs of the node, as the CUDA runtime and driver describe them. */
#include "mock.h"

#include <cuda.h>
#include <dlfcn.h>
#include <stdio.h>

static __thread int current_device;

long read_setting(const char *name) {
  const char *value = getenv(name);
  if (value == NULL) {
    fprintf(stderr, "the mock GPU needs %s, which its launcher sets\n", name);
    abort();
  }
  return atol(value);
}

cudaError_t cudaGetDeviceCount(int *count) {
  *count = read_setting("REHEARSAL_MOCK_GPUS");
  return cudaSuccess;
}

cudaError_t cudaGetDevice(int *device) {
  *device = current_device;
  return cudaSuccess;
}

cudaError_t cudaSetDevice(int device) {
  if (device >= read_setting("REHEARSAL_MOCK_GPUS")) return cudaErrorInvalidDevice;
  current_device = device;
  return cudaSuccess;
}

/* Torch selects kernels by the compute capability, and sizes their grids by the limits, which are
 * those of Hopper in the CUDA C++ Programming Guide, "Technical Specifications". */
cudaError_t cudaGetDeviceProperties(struct cudaDeviceProp *properties, int device) {
  const long capability = read_setting("REHEARSAL_MOCK_CAPABILITY");
  *properties = (struct cudaDeviceProp){
      .uuid = {{device + 1}},
      .major = capability / 10,
      .minor = capability % 10,
      .totalGlobalMem = read_setting("REHEARSAL_MOCK_MEMORY_BYTES"),
      .multiProcessorCount = read_setting("REHEARSAL_MOCK_SMS"),
      .l2CacheSize = 50 * MiB,
      .warpSize = 32,
      .maxThreadsPerBlock = 1024,
      .maxThreadsDim = {1024, 1024, 64},
      .maxGridSize = {INT32_MAX, 65535, 65535},
      .maxThreadsPerMultiProcessor = 2048,
      .maxBlocksPerMultiProcessor = 32,
      .sharedMemPerBlock = 48 * KiB,
      .sharedMemPerBlockOptin = 227 * KiB,
      .sharedMemPerMultiprocessor = 228 * KiB,
      .regsPerBlock = 65536,
      .regsPerMultiprocessor = 65536,
      .unifiedAddressing = 1,
  };
  /* The ranks of a job tell by the UUID whether they share a GPU. */
  const int32_t node = read_setting("REHEARSAL_MOCK_NODE");
  memcpy(&properties->uuid.bytes[1], &node, sizeof node);
  snprintf(properties->name, sizeof properties->name, "%s", getenv("REHEARSAL_MOCK_NAME"));
  return cudaSuccess;
}

cudaError_t cudaDeviceGetAttribute(int *value, enum cudaDeviceAttr attribute, int device) {
  struct cudaDeviceProp gpu;
  cudaGetDeviceProperties(&gpu, device);
  switch (attribute) {
    case cudaDevAttrComputeCapabilityMajor: *value = gpu.major; break;
    case cudaDevAttrComputeCapabilityMinor: *value = gpu.minor; break;
    case cudaDevAttrMultiProcessorCount: *value = gpu.multiProcessorCount; break;
    case cudaDevAttrWarpSize: *value = gpu.warpSize; break;
    case cudaDevAttrMaxGridDimX: *value = gpu.maxGridSize[0]; break;
    case cudaDevAttrMaxThreadsPerBlock: *value = gpu.maxThreadsPerBlock; break;
    case cudaDevAttrMaxThreadsPerMultiProcessor: *value = gpu.maxThreadsPerMultiProcessor; break;
    case cudaDevAttrMaxSharedMemoryPerBlock: *value = gpu.sharedMemPerBlock; break;
    case cudaDevAttrMaxSharedMemoryPerBlockOptin: *value = gpu.sharedMemPerBlockOptin; break;
    case cudaDevAttrMaxSharedMemoryPerMultiprocessor: *value = gpu.sharedMemPerMultiprocessor; break;
    default: *value = 1; /* most others say whether a feature is supported */
  }
  return cudaSuccess;
}

cudaError_t cudaDeviceGetPCIBusId(char *bus_id, int length, int device) {
  snprintf(bus_id, length, "0000:%02x:00.0", device);
  return cudaSuccess;
}

cudaError_t cudaRuntimeGetVersion(int *version) {
  *version = CUDART_VERSION;
  return cudaSuccess;
}

cudaError_t cudaDriverGetVersion(int *version) { return cudaRuntimeGetVersion(version); }

const char *cudaGetErrorString(cudaError_t error) {
  switch (error) {
    case cudaErrorMemoryAllocation: return "out of memory";
    case cudaErrorInvalidDevice: return "invalid device ordinal";
    case cudaErrorStreamCaptureUnsupported: return "operation not permitted when stream is capturing";
    default: return "error of the mock GPU";
  }
}

const char *cudaGetErrorName(cudaError_t error) { return cudaGetErrorString(error); }

/* The driver API. Torch finds its functions in `libcuda.so.1`, whose name the mock has taken, or
 * asks the runtime for them. */

static CUresult do_nothing(void) { return CUDA_SUCCESS; }

cudaError_t cudaGetDriverEntryPointByVersion(const char *name, void **function,
                                             unsigned int version, unsigned long long flags,
                                             enum cudaDriverEntryPointQueryResult *result) {
  void *defined = dlsym(RTLD_DEFAULT, name);
  *function = defined != NULL ? defined : (void *)do_nothing;
  if (result != NULL) *result = cudaDriverEntryPointSuccess;
  return cudaSuccess;
}

CUresult cuInit(unsigned int flags) { return CUDA_SUCCESS; }

CUresult cuDriverGetVersion(int *version) { return (CUresult)cudaRuntimeGetVersion(version); }

CUresult cuCtxGetCurrent(CUcontext *context) {
  *context = (CUcontext)&current_device;
  return CUDA_SUCCESS;
}

CUresult cuCtxSetCurrent(CUcontext context) { return CUDA_SUCCESS; }

CUresult cuCtxGetDevice(CUdevice *device) { return (CUresult)cudaGetDevice(device); }

CUresult cuDevicePrimaryCtxGetState(CUdevice device, unsigned int *flags, int *is_active) {
  *is_active = device == current_device;
  return CUDA_SUCCESS;
}

/* No optional feature of the driver is supported, such as memory handles for other nodes. */
CUresult cuDeviceGetAttribute(int *value, CUdevice_attribute attribute, CUdevice device) {
  *value = 0;
  return CUDA_SUCCESS;
}
