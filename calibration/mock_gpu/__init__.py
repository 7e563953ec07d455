"""A mock GPU, on which an unchanged CUDA build of torch runs without a GPU or a driver.

A small C library is preloaded in place of the CUDA runtime, cuBLAS, cuDNN, NCCL and CUPTI. Torch's
caching allocator, argument checks, choice of kernels and NCCL backend are the real ones, so peak
memory and the collectives are too. Kernels do nothing, so values and times mean nothing.

The mock's name marks every result that ran on it, as each result records the name of its device.

Start with `environment.py`, which puts a process on the mock GPU. `build.py` compiles the library,
and `values.py` supplies the values that a training library's control flow needs.

Limits: kernels finish at once, so the allocator reuses blocks between streams earlier than on a
GPU, except under `validate --library`, which lets the GPU lag. cuDNN has no workspaces. cuSOLVER is
not mocked, so PowerSGD above rank 2 fails with fp32 gradients. `torch.compile` does not run.
"""

import os

MOCK_SUFFIX = " (mock)"
MOCK_NOTE = "ran on the mock GPU, on which times and losses mean nothing"


def is_mock_device(name: str) -> bool:
    """Return whether a device name, as torch reports it, is that of the mock GPU."""
    return name.endswith(MOCK_SUFFIX)


def is_mock_process() -> bool:
    """Return whether this process runs on the mock GPU, without initializing CUDA."""
    return is_mock_device(os.environ.get("REHEARSAL_MOCK_NAME", ""))
