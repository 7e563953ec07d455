"""Make CPU tensors use CUDA's kernels and CUDA's autocast rules.

CPU autocast leaves softmax, layer norm and `pow` in bf16, where CUDA's runs them in
fp32. The mode reads the CPU autocast flag, so `torch.autocast` regions and
`torch.utils.checkpoint` work unchanged, and does the casts itself.

Source: torch 2.13, `aten/src/ATen/autocast_mode.h` and the op reference of `torch.amp`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import torch
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from rehearsal.calibration.capture import fused_kernels

LOWER_PRECISION_OPS = frozenset(
    """_convolution conv1d conv2d conv3d conv_tbc conv_transpose1d conv_transpose2d
    conv_transpose3d convolution prelu addmm addmv addr matmul rmatmul einsum mm mv
    linalg_vecdot linear addbmm baddbmm bmm chain_matmul linalg_multi_dot lstm_cell
    gru_cell rnn_tanh_cell rnn_relu_cell scaled_dot_product_attention
    lstm gru rnn_tanh rnn_relu""".split()  # noqa: SIM905 - a list would take 30 lines
)
FP32_OPS = frozenset(
    """acos asin cosh erfinv exp expm1 log log10 log2 log1p reciprocal rsqrt sinh tan
    pow rpow square rtruediv rdiv softplus layer_norm native_layer_norm rms_norm
    group_norm frobenius_norm nuclear_norm cosine_similarity poisson_nll_loss
    cosine_embedding_loss nll_loss cross_entropy hinge_embedding_loss kl_div l1_loss
    smooth_l1_loss huber_loss mse_loss margin_ranking_loss multilabel_margin_loss
    soft_margin_loss triplet_margin_loss multi_margin_loss dist pdist cdist renorm
    binary_cross_entropy_with_logits logsumexp interpolate normalize norm""".split()  # noqa: SIM905
)
FP32_RESULT_OPS = frozenset(
    """prod softmax softmin log_softmax cumprod cumsum linalg_vector_norm
    linalg_matrix_norm sum""".split()  # noqa: SIM905
)
"""Operators that get `dtype=torch.float32`, unless the call names a dtype."""
PROMOTE_OPS = frozenset(
    """addcdiv addcmul atan2 bilinear cross dot vdot grid_sample index_put tensordot
    scatter_add""".split()  # noqa: SIM905
)
_FUSED_REPLACEMENTS: dict[Any, Callable[..., Any]] = {
    functional.scaled_dot_product_attention: fused_kernels.attention,
    functional.dropout: fused_kernels.dropout,
    functional.rms_norm: fused_kernels.rms_norm,
    torch.rms_norm: fused_kernels.rms_norm,
    **dict.fromkeys((torch.lstm, torch.gru, torch.rnn_tanh, torch.rnn_relu), fused_kernels.rnn),
}
_HALF_DTYPES = (torch.bfloat16, torch.float16)


class CudaEmulationMode(TorchFunctionMode):
    """A torch function mode in which CPU tensors get CUDA's fused kernels and autocast."""

    def __init__(self) -> None:
        super().__init__()
        self._cast_weights: dict[int, tuple[torch.Tensor, torch.Tensor]] = {}

    def __torch_function__(
        self, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        """Run a torch function with CUDA's kernel choice and casts."""
        full_name = getattr(function, "__name__", "")
        name = full_name.strip("_")
        kwargs = kwargs or {}
        # Attribute reads such as `.shape` arrive as `__get__` and need no casts.
        if name == "get":
            return function(*args, **kwargs)
        if name == "cuda":
            return args[0]
        if name == "to":
            args = tuple(map(_cuda_to_cpu, args))
        if "device" in kwargs:
            kwargs = {**kwargs, "device": _cuda_to_cpu(kwargs["device"])}
        if function is functional.multi_head_attention_forward:
            # Its body calls the functions that are substituted, and must not return here first.
            with self, patch.object(functional, "has_torch_function", lambda _: False):
                return function(*args, **kwargs)
        is_in_place = full_name == f"{name}_"
        function = _FUSED_REPLACEMENTS.get(function, function)
        # Autocast does not apply to in-place operators.
        if is_in_place or not torch.is_autocast_enabled("cpu"):
            return function(*args, **kwargs)
        # Disable CPU autocast during the call, or it would apply its own rules as well.
        torch.set_autocast_enabled("cpu", False)
        try:
            args, kwargs = self._autocast_arguments(name, args, kwargs)
            return function(*args, **kwargs)
        finally:
            torch.set_autocast_enabled("cpu", True)

    def _autocast_arguments(self, name: str, args: Any, kwargs: Any) -> tuple[Any, Any]:
        # A tensor stands for its dtype here. Other arguments, such as a dtype, stay as they are.
        arg_dtypes = [getattr(arg, "dtype", arg) for arg in args]
        if name in FP32_RESULT_OPS:
            has_dtype = kwargs.get("dtype") or any(isinstance(arg, torch.dtype) for arg in args)
            if has_dtype or not args or arg_dtypes[0] not in _HALF_DTYPES:
                return args, kwargs
            return args, {**kwargs, "dtype": torch.float32}
        if name in LOWER_PRECISION_OPS:
            dtype = torch.get_autocast_dtype("cpu")
        elif name in FP32_OPS or (
            name in PROMOTE_OPS and any(arg_dtype is torch.float32 for arg_dtype in arg_dtypes)
        ):
            dtype = torch.float32
        else:
            return args, kwargs
        cast_kwargs = {key: self._cast(value, dtype) for key, value in kwargs.items()}
        return self._cast(args, dtype), cast_kwargs

    def _cast(self, value: Any, dtype: Any) -> Any:
        if type(value) in {list, tuple}:
            return type(value)(self._cast(arg, dtype) for arg in value)
        if getattr(value, "dtype", None) not in {*_HALF_DTYPES, torch.float32} - {dtype}:
            return value
        if dtype is torch.float32 or not (value.is_leaf and value.requires_grad):
            return value.to(dtype)
        if not torch.is_grad_enabled():
            return value.to(dtype)
        # Cache weight casts as autocast does. Holding `value` keeps its id unique.
        if id(value) not in self._cast_weights:
            self._cast_weights[id(value)] = value, value.to(dtype)
        return self._cast_weights[id(value)][1]

    @contextmanager
    def activate(self) -> Iterator[None]:
        """Enter the mode; `torch.autocast("cuda")` then applies to CPU tensors."""
        original_init = torch.autocast.__init__

        def init_on_cpu(region: Any, device_type: str, *args: Any, **kwargs: Any) -> None:
            original_init(region, _cuda_to_cpu(device_type), *args, **kwargs)

        with (
            patch.object(torch.autocast, "__init__", init_on_cpu),
            patch.object(torch, "clear_autocast_cache", self._cast_weights.clear),
            self,
        ):
            yield


def _cuda_to_cpu(device: Any) -> Any:
    is_device = isinstance(device, str | torch.device)
    return "cpu" if is_device and str(device).startswith("cuda") else device
