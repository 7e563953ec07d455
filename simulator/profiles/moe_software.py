"""The names of the implementations of an MoE layer."""

from __future__ import annotations

from typing import Literal, NamedTuple

GroupedGemm = Literal["transformer-engine", "torch", "triton", "loop"]
"""The values of `training.grouped_gemm`."""
GroupedGemmKernel = GroupedGemm | Literal["torch-fallback", "stacked-loop", "fused"]
"""What runs on a device. `torch-fallback` is the loop in C++ of `torch._grouped_mm`, `stacked-loop`
indexes one tensor with the weights of all experts, and `fused` is a kernel of a compiled graph."""
MoeRouter = Literal["megatron", "torchtitan", "transformers"]
MoeDispatcher = Literal["nccl", "allgather", "deepep", "hybridep"]
DEEPEP_DISPATCHERS = frozenset({"deepep", "hybridep"})
"""The dispatchers of the DeepEP library, which send a token once to each GPU and node."""
GraphedModule = Literal["attention", "mlp", "router", "preprocess", "moe"]


class MoeSoftware(NamedTuple):
    """The implementation of a plan's MoE layers.

    Fields:
        router: The library whose router and token dispatcher run.
    """

    grouped_gemm: GroupedGemmKernel = "fused"
    router: MoeRouter = "megatron"
    dispatcher: str = "nccl"
    has_router_fusion: bool = False
    graphed_modules: tuple[GraphedModule, ...] = ()
