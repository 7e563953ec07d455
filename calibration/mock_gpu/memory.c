/* GPU memory is address space that no kernel touches, so 80 GB of it cost no RAM.
 *
 * Each process has the whole capacity of every GPU, even if it shares one with other ranks.
 */
#include "mock.h"

#include <cuda.h>
#include <pthread.h>
#include <sys/mman.h>

enum { HOST = -1, MAX_DEVICES = 128 };

typedef struct Allocation {
  char *start;
  size_t size;
  int device; /* HOST for pinned memory */
  struct Allocation *next;
} Allocation;

/* Torch's allocators ask for few, large segments, so a list is fast enough. */
static Allocation *allocations;
static pthread_mutex_t allocations_lock = PTHREAD_MUTEX_INITIALIZER;
static _Atomic size_t used_bytes[MAX_DEVICES];

static int get_current_device(void) {
  int device;
  cudaGetDevice(&device);
  return device;
}

/* Returns new address space that belongs to a device, or NULL. */
static void *map_region(size_t size, int device) {
  const int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
  char *start = mmap(NULL, size, PROT_READ | PROT_WRITE, flags, -1, 0);
  if (start == MAP_FAILED) return NULL;
  Allocation *allocation = malloc(sizeof *allocation);
  pthread_mutex_lock(&allocations_lock);
  *allocation = (Allocation){start, size, device, allocations};
  allocations = allocation;
  pthread_mutex_unlock(&allocations_lock);
  return start;
}

/* Returns the link to the allocation that contains an address, or the list's final NULL. */
static Allocation **find_allocation(const char *address) {
  Allocation **link = &allocations;
  while (*link != NULL && (address < (*link)->start || address >= (*link)->start + (*link)->size)) {
    link = &(*link)->next;
  }
  return link;
}

cudaError_t cudaMemGetInfo(size_t *free_bytes, size_t *total_bytes) {
  *total_bytes = read_setting("REHEARSAL_MOCK_MEMORY_BYTES");
  *free_bytes = *total_bytes - read_setting("REHEARSAL_MOCK_CONTEXT_BYTES") -
                used_bytes[get_current_device()];
  return cudaSuccess;
}

/* Takes bytes from the current GPU's free memory, and returns whether it had enough. */
static bool claim_bytes(size_t size) {
  size_t free_bytes, total_bytes;
  cudaMemGetInfo(&free_bytes, &total_bytes);
  if (size > free_bytes) return false;
  used_bytes[get_current_device()] += size;
  return true;
}

cudaError_t cudaMalloc(void **pointer, size_t size) {
  *pointer = size > 0 && claim_bytes(size) ? map_region(size, get_current_device()) : NULL;
  return *pointer != NULL || size == 0 ? cudaSuccess : cudaErrorMemoryAllocation;
}

cudaError_t cudaHostAlloc(void **pointer, size_t size, unsigned int flags) {
  *pointer = map_region(size, HOST);
  return *pointer != NULL || size == 0 ? cudaSuccess : cudaErrorMemoryAllocation;
}

cudaError_t cudaMallocHost(void **pointer, size_t size) { return cudaHostAlloc(pointer, size, 0); }

cudaError_t cudaFree(void *pointer) {
  pthread_mutex_lock(&allocations_lock);
  Allocation **link = find_allocation(pointer), *allocation = *link;
  if (allocation != NULL) {
    *link = allocation->next;
    if (allocation->device != HOST) used_bytes[allocation->device] -= allocation->size;
    munmap(allocation->start, allocation->size);
    free(allocation);
  }
  pthread_mutex_unlock(&allocations_lock);
  return cudaSuccess;
}

cudaError_t cudaFreeHost(void *pointer) { return cudaFree(pointer); }

cudaError_t cudaPointerGetAttributes(struct cudaPointerAttributes *attributes, const void *pointer) {
  *attributes = (struct cudaPointerAttributes){
      .type = cudaMemoryTypeUnregistered,
      .device = get_current_device(),
      .devicePointer = (void *)pointer,
      .hostPointer = (void *)pointer,
  };
  pthread_mutex_lock(&allocations_lock);
  const Allocation *allocation = *find_allocation(pointer);
  if (allocation != NULL && allocation->device == HOST) {
    attributes->type = cudaMemoryTypeHost;
  } else if (allocation != NULL) {
    attributes->type = cudaMemoryTypeDevice;
    attributes->device = allocation->device;
  }
  pthread_mutex_unlock(&allocations_lock);
  return cudaSuccess;
}

cudaError_t cudaMemcpy(void *target, const void *source, size_t size, enum cudaMemcpyKind kind) {
  copy_if_small(target, source, size);
  launch_kernel(size);
  return cudaSuccess;
}

cudaError_t cudaMemcpyAsync(void *target, const void *source, size_t size,
                            enum cudaMemcpyKind kind, cudaStream_t stream) {
  return cudaMemcpy(target, source, size, kind);
}

cudaError_t cudaMemsetAsync(void *target, int value, size_t size, cudaStream_t stream) {
  if (size <= MAX_COPY_BYTES) memset(target, value, size);
  launch_kernel(size);
  return cudaSuccess;
}

/* With `expandable_segments`, torch reserves address space and maps physical memory into it. The
 * handle of such memory is its size. */

CUresult cuMemAddressReserve(CUdeviceptr *pointer, size_t size, size_t alignment,
                             CUdeviceptr address, unsigned long long flags) {
  *pointer = (CUdeviceptr)map_region(size, get_current_device());
  return *pointer != 0 ? CUDA_SUCCESS : CUDA_ERROR_OUT_OF_MEMORY;
}

CUresult cuMemCreate(CUmemGenericAllocationHandle *handle, size_t size,
                     const CUmemAllocationProp *properties, unsigned long long flags) {
  *handle = size;
  return claim_bytes(size) ? CUDA_SUCCESS : CUDA_ERROR_OUT_OF_MEMORY;
}

CUresult cuMemRelease(CUmemGenericAllocationHandle handle) {
  used_bytes[get_current_device()] -= handle;
  return CUDA_SUCCESS;
}

CUresult cuMemGetAllocationGranularity(size_t *granularity, const CUmemAllocationProp *properties,
                                       CUmemAllocationGranularity_flags option) {
  *granularity = 2 * MiB;
  return CUDA_SUCCESS;
}
