"""Classify a traced kernel by its name and by the operator that launched it.

The operator decides where names are ambiguous: cuDNN runs 1 x 1 convolutions as GEMM kernels, RCCL
names every kernel `Generic`, and NCCL runs an all-to-all as `SendRecv`.

Source: the names in public traces (facebookresearch/HolisticTraceAnalysis @f4d0062,
AMD-AGI/TraceLens @171dd747, deepseek-ai/profile-data @4496024); others from memory.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import partial

from rehearsal.simulator.analyses.traces.kineto_events import TraceEvent
from rehearsal.simulator.analyses.traces.traced_step import classify_collective
from rehearsal.simulator.prediction.results.kernel_classes import DetailedClass

_compile = partial(re.compile, flags=re.IGNORECASE)
_Patterns = tuple[tuple[DetailedClass, re.Pattern[str]], ...]

OPTIMIZER_ANNOTATION = "Optimizer.step#"
BACKEND_CALL = re.compile(r"(gloo|nccl|mpi|ucc|xccl):(\w+)")
"""The annotation around a call of `torch.distributed`, such as `nccl:all_reduce`."""
WAIT_OPERATOR = _compile(r"barrier|recv_any")
"""The calls that only wait for other ranks."""
HOST_COPY = re.compile(r"HtoD|DtoH|HostToDevice|DeviceToHost|H2D|D2H")

_EXPERT_DISPATCH = _compile(r"::ep::|deep_?ep|hybrid_ep|mori::moe|pplx")
_COMMUNICATION = _compile(
    r"nccl|rccl|msccl|oneccl|nvshmem|userbuffers|cross_device_reduce"
    r"|(multimem|one_shot|two_shot)_(all_|reduce)"
)
# Inductor names these kernels after every operator that they were fused from, or are next to.
_INDUCTOR_KERNEL = re.compile(r"triton_(poi|red|per|for)_")
_LOSS = _compile(r"log_?softmax|cross_?entropy|nll_loss")
_BATCH_NORM = _compile(r"batch_?norm|\bbn_(fw|bw)")
_POOLING = _compile(r"(max|avg)_pool|pooling")
_INDUCTOR_PATTERNS: _Patterns = (
    ("loss", _compile(r"log_softmax|cross_entropy")),
    ("batch_norm", _BATCH_NORM),
    ("pooling", _POOLING),
)
_ATTENTION = _compile(r"flash|fmha|sdpa|attn_(fwd|bwd)|(fwd|bwd)_attn|flex_attention|^bwd_kernel_d")
# Not any autograd function with such a name: some also run the projections around attention.
_ATTENTION_OPERATOR = _compile(
    r"^(flash_?attn|FusedAttn|xformers)"
    r"|aten::_?(scaled_dot_product|flash|efficient|cudnn)\w*_attention(?!_math)"
)
_BACKWARD = _compile(r"backward|bwd|dgrad|wgrad|wrw|bprop|_grad")
_OPERATOR_PATTERNS: _Patterns = (
    ("attention", _ATTENTION_OPERATOR),
    ("convolution", _compile(r"aten::\w*conv(olution|\dd|_depthwise|_transpose)")),
    ("batch_norm", _BATCH_NORM),
    ("loss", _LOSS),
    ("grouped_gemm", _compile(r"grouped_mm")),
    ("gemm", _compile(r"aten::(mm|addmm|bmm|baddbmm|mv|linear|matmul|_(scaled|int)_mm\w*)$")),
)
_GEMM = _compile(r"gemm|gemv|nvjet|Cijk_|matmul|splitKreduce|triton_tem_|^bmm_")
_KERNEL_PATTERNS: _Patterns = (
    ("attention", _ATTENTION),
    (
        "convolution",
        _compile(
            r"convol|conv2d|conv_depthwise|naive_conv|(fprop|dgrad|wgrad)_|winograd|scudnn|fft2d"
            r"|igemm_(fwd|bwd|wrw)|nchwToNhwc|nhwcToNchw|batched_transpose_\d"
        ),
    ),
    ("grouped_gemm", _compile(r"grouped_?(gemm|mm|matmul)(?!::)|[mk]_grouped|GroupProblemShape")),
    ("gemm", _GEMM),
    ("batch_norm", _BATCH_NORM),
    ("pooling", _POOLING),
    ("loss", _LOSS),
    ("optimizer", _compile(r"multi_tensor_apply|adam")),
)


def find_collective_kind(kernel: TraceEvent) -> str | None:
    """Return a communication kernel's collective, such as `all-reduce`; None for other kernels."""
    if _EXPERT_DISPATCH.search(kernel.name):
        return "all-to-all"
    if not _COMMUNICATION.search(kernel.name):
        return None
    callers = kernel.callers[::-1]
    names = (
        str(find_collective_argument(kernel, "Collective name") or ""),
        *(match[2] for caller in callers if (match := BACKEND_CALL.match(caller.name))),
        *(caller.name for caller in callers if caller.name.startswith("c10d::")),
        kernel.name,
    )
    return next((kind for name in names if (kind := classify_collective(name)) != "other"), "other")


def find_collective_argument(event: TraceEvent, key: str) -> object:
    """Return an argument that a collective's kernel or one of its callers records, or None."""
    return next((e.args[key] for e in (event, *event.callers[::-1]) if key in e.args), None)


def classify_traced_kernel(kernel: TraceEvent) -> DetailedClass:
    """Return the class of a compute kernel or copy, or of an operator on a CPU."""
    if any(caller.name.startswith(OPTIMIZER_ANNOTATION) for caller in kernel.callers):
        return "optimizer"
    if _INDUCTOR_KERNEL.match(kernel.name):
        return _match_class(_INDUCTOR_PATTERNS, kernel.name) or "elementwise"
    operators = _list_operators(kernel)
    operator = operators[-1] if operators else ""
    if any(map(_POOLING.search, operators)):  # a global average pool runs as `aten::mean`
        return "pooling"
    if "_foreach_copy" in operator:  # FSDP's copies use the optimizers' multi-tensor kernel
        return "elementwise"
    if "GroupedLinear" in operator and _GEMM.search(kernel.name):  # one cuBLAS call per expert
        return "grouped_gemm"
    return (
        _match_class(_OPERATOR_PATTERNS, operator)
        or _match_class(_KERNEL_PATTERNS, kernel.name)
        or "elementwise"
    )


def is_backward(kernel: TraceEvent) -> bool:
    """Return whether an attention or convolution kernel computes gradients.

    The innermost operator decides, because recomputation also runs within the backward pass.
    """
    operators = _list_operators(kernel)
    return bool(_BACKWARD.search(operators[-1] if operators else kernel.name))


def _list_operators(event: TraceEvent) -> list[str]:
    return [caller.name for caller in (*event.callers, event) if caller.category == "cpu_op"]


def _match_class(
    patterns: Iterable[tuple[DetailedClass, re.Pattern[str]]], name: str
) -> DetailedClass | None:
    return next((kernel_class for kernel_class, pattern in patterns if pattern.search(name)), None)
