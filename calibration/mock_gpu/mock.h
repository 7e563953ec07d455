/* What the parts of the mock GPU share. `__init__.py` describes the mock, and builds it.
 *
 * The parts define only the functions whose results torch reads. The build adds all others, which
 * succeed and do nothing. NVIDIA's headers let the compiler check each signature.
 */
#pragma once
#define _GNU_SOURCE
#pragma GCC diagnostic ignored "-Wdeprecated-declarations"

#include <cuda_runtime_api.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#define KiB ((size_t)1 << 10)
#define MiB ((size_t)1 << 20)

/* Larger copies are skipped, so that large tensors never get pages of RAM. Small ones happen,
 * because programs read back the sizes and indices that they have put on the GPU. */
#define MAX_COPY_BYTES MiB

/* Returns an integer environment variable. The launcher sets all that the mock reads. */
long read_setting(const char *name);

/* Advances the made-up clock by one kernel that moves `num_bytes`. */
void launch_kernel(size_t num_bytes);

/* Returns a distinct pointer for an object without state. Handles are never freed. */
static inline void *create_handle(void) { return malloc(1); }

static inline void copy_if_small(void *target, const void *source, size_t num_bytes) {
  if (num_bytes <= MAX_COPY_BYTES) memmove(target, source, num_bytes);
}
