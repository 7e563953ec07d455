/* cuBLAS and cuDNN accept every problem, and need no workspace of their own.
 *
 * cuDNN's descriptors of tensors and RNNs stay with the real library, which needs no GPU for them.
 */
#include "mock.h"

#include <cublasLt.h>
#include <cublas_v2.h>
#include <cudnn.h>

cublasStatus_t cublasCreate(cublasHandle_t *handle) {
  *handle = create_handle();
  return CUBLAS_STATUS_SUCCESS;
}

cublasStatus_t cublasLtMatmulAlgoGetHeuristic(
    cublasLtHandle_t handle, cublasLtMatmulDesc_t operation, cublasLtMatrixLayout_t a,
    cublasLtMatrixLayout_t b, cublasLtMatrixLayout_t c, cublasLtMatrixLayout_t d,
    cublasLtMatmulPreference_t preference, int num_requested,
    cublasLtMatmulHeuristicResult_t results[], int *num_results) {
  results[0] = (cublasLtMatmulHeuristicResult_t){.state = CUBLAS_STATUS_SUCCESS};
  *num_results = 1;
  return CUBLAS_STATUS_SUCCESS;
}

/* The real functions that lay out an RNN's weights read the handle, so it is a block of zeros. */
cudnnStatus_t cudnnCreate(cudnnHandle_t *handle) {
  *handle = calloc(1, 64 * KiB);
  return CUDNN_STATUS_SUCCESS;
}

/* A function that did nothing would leave torch to allocate an uninitialized size. */
#define RETURN_ZERO_SIZE(name, ...)                                      \
  cudnnStatus_t name(cudnnHandle_t handle, __VA_ARGS__, size_t *bytes) { \
    *bytes = 0;                                                          \
    return CUDNN_STATUS_SUCCESS;                                         \
  }

typedef cudnnTensorDescriptor_t Tensor;

RETURN_ZERO_SIZE(cudnnGetBatchNormalizationForwardTrainingExWorkspaceSize,
                 cudnnBatchNormMode_t mode, cudnnBatchNormOps_t ops, Tensor x, Tensor z, Tensor y,
                 Tensor statistics, cudnnActivationDescriptor_t activation)
RETURN_ZERO_SIZE(cudnnGetBatchNormalizationBackwardExWorkspaceSize, cudnnBatchNormMode_t mode,
                 cudnnBatchNormOps_t ops, Tensor x, Tensor y, Tensor dy, Tensor dz, Tensor dx,
                 Tensor statistics, cudnnActivationDescriptor_t activation)
RETURN_ZERO_SIZE(cudnnGetBatchNormalizationTrainingExReserveSpaceSize, cudnnBatchNormMode_t mode,
                 cudnnBatchNormOps_t ops, cudnnActivationDescriptor_t activation, Tensor x)
RETURN_ZERO_SIZE(cudnnGetCTCLossWorkspaceSize, Tensor probabilities, Tensor gradients,
                 const int *labels, const int *label_lengths, const int *input_lengths,
                 cudnnCTCLossAlgo_t algorithm, cudnnCTCLossDescriptor_t loss)
RETURN_ZERO_SIZE(cudnnGetCTCLossWorkspaceSize_v8, cudnnCTCLossAlgo_t algorithm,
                 cudnnCTCLossDescriptor_t loss, Tensor probabilities, Tensor gradients)

cudnnStatus_t cudnnDropoutGetStatesSize(cudnnHandle_t handle, size_t *bytes) {
  *bytes = 0;
  return CUDNN_STATUS_SUCCESS;
}

cudnnStatus_t cudnnGetRNNTempSpaceSizes(cudnnHandle_t handle, cudnnRNNDescriptor_t rnn,
                                        cudnnForwardMode_t mode, cudnnRNNDataDescriptor_t input,
                                        size_t *workspace_bytes, size_t *reserve_bytes) {
  if (workspace_bytes != NULL) *workspace_bytes = 0;
  if (reserve_bytes != NULL) *reserve_bytes = 0;
  return CUDNN_STATUS_SUCCESS;
}

cudnnStatus_t cudnnBackendCreateDescriptor(cudnnBackendDescriptorType_t type,
                                           cudnnBackendDescriptor_t *descriptor) {
  *descriptor = create_handle();
  return CUDNN_STATUS_SUCCESS;
}

/* Every list of engines has one entry, every size is zero, and an engine has no numerical notes,
 * for which torch might reject it. */
cudnnStatus_t cudnnBackendGetAttribute(const cudnnBackendDescriptor_t descriptor,
                                       cudnnBackendAttributeName_t name,
                                       cudnnBackendAttributeType_t type, int64_t num_requested,
                                       int64_t *num_elements, void *elements) {
  if (num_elements != NULL) {
    *num_elements = type == CUDNN_TYPE_BACKEND_DESCRIPTOR || type == CUDNN_TYPE_INT64 ||
                    type == CUDNN_TYPE_DATA_TYPE;
  }
  if (elements != NULL && num_requested > 0) {
    if (type == CUDNN_TYPE_INT64) *(int64_t *)elements = 0;
    if (type == CUDNN_TYPE_INT32) *(int32_t *)elements = 0;
  }
  return CUDNN_STATUS_SUCCESS;
}
