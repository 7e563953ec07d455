/* NCCL. No data travels: a collective returns at once, as if all ranks had passed the same values.
 *
 * Only to split a communicator do the ranks meet, through files in a folder that they share.
 */
#include "mock.h"

#include <limits.h>
#include <nccl.h>
#include <stdio.h>
#include <sys/random.h>
#include <unistd.h>

enum { POLL_MICROSECONDS = 2000, MAX_POLLS = 60000, ID_MULTIPLIER = 1000003 };

struct ncclComm {
  uint64_t id; /* the same on all ranks */
  int size, rank, num_splits;
};

typedef struct {
  int color, key;
} SplitRequest;

static size_t count_bytes(size_t count, ncclDataType_t type) {
  switch (type) {
    case ncclInt64: case ncclUint64: case ncclFloat64: return 8 * count;
    case ncclInt32: case ncclUint32: case ncclFloat32: return 4 * count;
    case ncclFloat16: case ncclBfloat16: return 2 * count;
    default: return count;
  }
}

/* Communicators */

static ncclComm_t create_communicator(uint64_t id, int size, int rank) {
  ncclComm_t comm = malloc(sizeof *comm);
  *comm = (struct ncclComm){.id = id, .size = size, .rank = rank};
  return comm;
}

ncclResult_t ncclGetUniqueId(ncclUniqueId *id) {
  return getrandom(id, sizeof *id, 0) == sizeof *id ? ncclSuccess : ncclSystemError;
}

ncclResult_t ncclCommInitRankConfig(ncclComm_t *comm, int size, ncclUniqueId unique_id, int rank,
                                    ncclConfig_t *config) {
  uint64_t id;
  memcpy(&id, &unique_id, sizeof id);
  *comm = create_communicator(id, size, rank);
  return ncclSuccess;
}

static void format_path(char path[PATH_MAX], uint64_t split_id, int source, int target) {
  const char *folder = getenv("REHEARSAL_MOCK_MESSAGES");
  snprintf(path, PATH_MAX, "%s/%lx-%d-%d", folder, split_id, source, target);
}

/* The request is the target of a symbolic link, which a reader sees whole or not at all. */
static bool post_request(SplitRequest request, uint64_t split_id, int source, int target) {
  char path[PATH_MAX], text[32];
  format_path(path, split_id, source, target);
  snprintf(text, sizeof text, "%d %d", request.color, request.key);
  return symlink(text, path) == 0;
}

static bool take_request(SplitRequest *request, uint64_t split_id, int source, int target) {
  char path[PATH_MAX], text[32] = "";
  format_path(path, split_id, source, target);
  for (int num_polls = 0; readlink(path, text, sizeof text - 1) < 0; num_polls++) {
    if (num_polls == MAX_POLLS) return false;
    usleep(POLL_MICROSECONDS);
  }
  unlink(path);
  return sscanf(text, "%d %d", &request->color, &request->key) == 2;
}

/* The ranks of one color form a communicator, in the order of their keys. As in NCCL, all ranks of
 * the parent must call this. */
ncclResult_t ncclCommSplit(ncclComm_t parent, int color, int key, ncclComm_t *child,
                           ncclConfig_t *config) {
  const uint64_t split_id = parent->id * ID_MULTIPLIER + ++parent->num_splits;
  for (int peer = 0; peer < parent->size; peer++) {
    const SplitRequest own = {color, key};
    if (!post_request(own, split_id, parent->rank, peer)) return ncclSystemError;
  }
  int size = 0, rank = 0;
  for (int peer = 0; peer < parent->size; peer++) {
    SplitRequest other;
    if (!take_request(&other, split_id, peer, parent->rank)) return ncclRemoteError;
    if (other.color != color) continue;
    size++;
    rank += other.key < key || (other.key == key && peer < parent->rank);
  }
  const bool is_member = color != NCCL_SPLIT_NOCOLOR;
  *child = is_member ? create_communicator(split_id * ID_MULTIPLIER + color, size, rank) : NULL;
  return ncclSuccess;
}

ncclResult_t ncclCommCount(const ncclComm_t comm, int *size) {
  *size = comm->size;
  return ncclSuccess;
}

ncclResult_t ncclCommUserRank(const ncclComm_t comm, int *rank) {
  *rank = comm->rank;
  return ncclSuccess;
}

ncclResult_t ncclCommGetAsyncError(ncclComm_t comm, ncclResult_t *error) {
  *error = ncclSuccess;
  return ncclSuccess;
}

/* Collectives. DDP reads the result of an all-gather to compare the ranks' models. */

ncclResult_t ncclAllReduce(const void *input, void *output, size_t count, ncclDataType_t type,
                           ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) {
  copy_if_small(output, input, count_bytes(count, type));
  launch_kernel(count_bytes(count, type));
  return ncclSuccess;
}

ncclResult_t ncclAllGather(const void *input, void *output, size_t count, ncclDataType_t type,
                           ncclComm_t comm, cudaStream_t stream) {
  const size_t shard_bytes = count_bytes(count, type), total_bytes = comm->size * shard_bytes;
  for (int rank = 0; rank < comm->size && total_bytes <= MAX_COPY_BYTES; rank++) {
    memmove((char *)output + rank * shard_bytes, input, shard_bytes);
  }
  launch_kernel(total_bytes);
  return ncclSuccess;
}

ncclResult_t ncclReduceScatter(const void *input, void *output, size_t count, ncclDataType_t type,
                               ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) {
  launch_kernel(comm->size * count_bytes(count, type));
  return ncclSuccess;
}

ncclResult_t ncclSend(const void *buffer, size_t count, ncclDataType_t type, int peer,
                      ncclComm_t comm, cudaStream_t stream) {
  launch_kernel(count_bytes(count, type));
  return ncclSuccess;
}

ncclResult_t ncclRecv(void *buffer, size_t count, ncclDataType_t type, int peer, ncclComm_t comm,
                      cudaStream_t stream) {
  return ncclSend(buffer, count, type, peer, comm, stream);
}
