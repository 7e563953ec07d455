"""The values of the `model.kernels` plan key for CNNs and LSTMs."""

from __future__ import annotations

from typing import Literal, get_args

NormKernels = Literal["eager", "fused-norm", "fused-statistics", "compiled"]
"""Of a convolutional network: see `convolutional/norm_fusion.py`."""
CellKernels = Literal["library", "eager"]
"""Of a recurrent network that cuDNN does not run: see `lstm.py`."""
NORM_KERNELS: tuple[NormKernels, ...] = get_args(NormKernels)
CELL_KERNELS: tuple[CellKernels, ...] = get_args(CellKernels)
