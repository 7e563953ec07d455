"""Select the grouped GEMM and the router that a plan's library runs on a device.

Source: NVIDIA/Megatron-LM @d98e8a6, `core/transformer/moe`; pytorch/pytorch @01023df,
`GroupedBlas.cpp`; torchtitan 0.2.2, `models/moe`; transformers 5.27, `integrations/moe.py`;
DeepSpeed @edaa722, `moe/ep_experts.py`; linkedin/Liger-Kernel @ead96b6, `monkey_patch.py`.

Limits: `hf-fsdp` and `deepspeed` stand for transformers 5. Transformers 4 and DeepSpeed's own MoE
layer need `grouped_gemm = "loop"`.
"""

from __future__ import annotations

from rehearsal.models.model import Model
from rehearsal.models.moe import ExpertLinear
from rehearsal.models.transformer_shape import HF_MODULE_KERNELS
from rehearsal.simulator.planning.plan import Plan
from rehearsal.topologies.hardware import Device
from rehearsal.topologies.kernel_rates.references import with_architecture
from rehearsal.topologies.moe_software import GroupedGemm, MoeRouter, MoeSoftware

_PRECISIONS_WITHOUT_TORCH_KERNEL = frozenset({"fp16", "fp32", "tf32"})
_MIN_SM100_GAIN = 8  # the bf16 peak over the fp32 peak is 30 on SM100, and at most 4 on SM120


def has_experts(model: Model) -> bool:
    """Return whether a model has routed experts, trainable or frozen."""
    operators = (operator for layer in model.layer_counts for operator in layer.operators)
    return any(isinstance(operator, ExpertLinear) for operator in operators)


def resolve_moe_software(plan: Plan, model: Model, device: Device) -> MoeSoftware:
    """Return the implementation of a plan's MoE layers."""
    if not has_experts(model) or device.has_compiler or plan.model.kernels == "xla":
        return MoeSoftware()
    training, router = plan.training, _select_router(plan)
    grouped_gemm = resolve_grouped_gemm(plan)
    if grouped_gemm == "torch" and not _has_torch_kernel(device, training.precision):
        return MoeSoftware("torch-fallback", router)
    if grouped_gemm == "loop" and training.traits.stacks_experts:
        return MoeSoftware("stacked-loop", router)
    return MoeSoftware(grouped_gemm, router)


def resolve_grouped_gemm(plan: Plan) -> GroupedGemm:
    """Return `training.grouped_gemm`, or else the library's default.

    Megatron-LM loops without `--moe-grouped-gemm`, but its recipes set that option.
    """
    if grouped_gemm := plan.training.grouped_gemm or plan.training.traits.grouped_gemm:
        return grouped_gemm
    if _select_router(plan) == "megatron":
        return "transformer-engine"
    return "triton" if plan.model.kernels in {"liger", "unsloth"} else "torch"


def _select_router(plan: Plan) -> MoeRouter:
    traits = plan.training.traits
    is_transformers = plan.model.kernels in HF_MODULE_KERNELS or traits.defaults_to_eager_kernels
    return traits.moe_router or ("transformers" if is_transformers else "megatron")


def _has_torch_kernel(device: Device, precision: str) -> bool:
    """Return whether `torch._grouped_mm`, or its quantized variant, is a single kernel.

    In bf16 that needs SM90 or SM100. On ROCm only quantized GEMMs have one by default.
    """
    if precision in _PRECISIONS_WITHOUT_TORCH_KERNEL:
        return False
    architecture = with_architecture(device).architecture
    if architecture == "blackwell":
        return device.peak.get("bf16", 0.0) > _MIN_SM100_GAIN * device.peak.get("fp32", 0.0)
    return architecture == "hopper" or precision != "bf16"
