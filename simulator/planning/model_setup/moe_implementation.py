"""Select the grouped GEMM, router and permutation that a plan's library runs on a device.

Source: NVIDIA/Megatron-LM @d98e8a6, `core/transformer/moe`; pytorch/pytorch @01023df,
`GroupedBlas.cpp`; torchtitan 0.2.2, `models/moe`; transformers 5.27, `integrations/moe.py`;
DeepSpeed @edaa722, `moe/ep_experts.py`; linkedin/Liger-Kernel @ead96b6, `monkey_patch.py`.

Limits: `hf-fsdp`, `deepspeed` and `unsloth` stand for transformers 5. Transformers 4 and
DeepSpeed's own MoE layer need `stacked_experts = false`.
"""

from __future__ import annotations

from rehearsal.models.kernel_work import MoePermutation
from rehearsal.models.model import Model, find_experts
from rehearsal.models.transformer_layers.transformer_shape import HF_KERNELS, HF_MODULE_KERNELS
from rehearsal.simulator.planning.hardware.cluster_builder import build_cluster, with_one_device
from rehearsal.simulator.planning.hardware.node_devices import (
    count_nodes_by_device,
    node_device_names,
)
from rehearsal.simulator.planning.model_setup.model_customization import stacks_experts
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.profiles.kernel_rates.references import with_architecture
from rehearsal.simulator.profiles.moe_software import (
    DEEPEP_DISPATCHERS,
    GroupedGemm,
    GroupedGemmKernel,
    MoeDispatcher,
    MoeRouter,
    MoeSoftware,
)
from rehearsal.topologies.hardware import Cluster, Device

_PRECISIONS_WITHOUT_TORCH_KERNEL = frozenset({"fp16", "fp32", "tf32"})
_MIN_SM100_GAIN = 8  # the bf16 peak over the fp32 peak is 30 on SM100, and at most 4 on SM120


def has_experts(model: Model) -> bool:
    """Return whether a model has routed experts, trainable or frozen."""
    return find_experts(model) is not None


def resolve_moe_software(plan: Plan, model: Model, device: Device) -> MoeSoftware:
    """Return the implementation of a plan's MoE layers."""
    if not has_experts(model) or device.has_compiler or plan.model.kernels == "xla":
        return MoeSoftware()
    training = plan.training
    kernel: GroupedGemmKernel = resolve_grouped_gemm(plan)
    if kernel == "torch" and not _has_torch_kernel(device, training.precision):
        kernel = "torch-fallback"
    elif kernel == "loop" and not has_expert_modules(plan):
        kernel = "stacked-loop"
    return MoeSoftware(
        kernel,
        _select_router(plan),
        plan.moe_dispatcher,
        training.router_fusion,
        training.cuda_graph_modules or (),
    )


def list_other_dispatchers(plan: Plan, cluster: Cluster) -> list[MoeDispatcher]:
    """Return what else the library offers on a cluster, the usually fastest dispatcher first.

    DeepEP and HybridEP need Hopper or Blackwell GPUs, NVLink, and RDMA between nodes.
    """
    has_rdma = plan.cluster.nodes == 1 or cluster.network.kind in {"infiniband", "rdma"}
    devices = (with_architecture(device) for device, _ in count_nodes_by_device(plan.cluster))
    is_recent = all(device.architecture in {"hopper", "blackwell"} for device in devices)
    nodes = (with_one_device(plan.cluster, name) for name in set(node_device_names(plan.cluster)))
    has_nvlink = all(build_cluster(each).fabric.kind == "nvlink" for each in nodes)
    runs_deepep = is_recent and has_rdma and has_nvlink
    return [
        name
        for name in plan.training.traits.moe_dispatchers
        if name != plan.moe_dispatcher and (runs_deepep or name not in DEEPEP_DISPATCHERS)
    ]


def resolve_permutation(plan: Plan) -> MoePermutation | None:
    """Return how the library permutes tokens, or None if it leaves that to the model's code."""
    kernels = plan.model.kernels
    unfused = plan.training.traits.moe_permutation
    if has_permute_fusion(plan):
        is_engine = kernels == "engine" and plan.moe_dispatcher != "hybridep"
        return "transformer-engine" if is_engine else "fused"
    if plan.moe_dispatcher != "nccl" and plan.parallelism.expert > 1:
        return "atomic-scatter"  # the libraries' own permutations belong to their all-to-all
    return None if _permutes_in_model_code(plan) else unfused or "atomic-scatter"


def _permutes_in_model_code(plan: Plan) -> bool:
    """Return whether the model permutes tokens with eager operators of its own."""
    kernels = plan.model.kernels
    has_own = plan.training.traits.moe_permutation is not None
    return kernels in HF_KERNELS or (kernels == "eager" and not has_own)


def has_permute_fusion(plan: Plan) -> bool:
    """Return `training.permute_fusion`, or else the default of the library and its kernels.

    Megatron-LM needs `--moe-permute-fusion`, but its recipes set that option.
    """
    kernels = plan.model.kernels
    traits = plan.training.traits
    if plan.moe_dispatcher == "hybridep":  # its dispatch call permutes
        return True
    if plan.training.permute_fusion is not None:
        return plan.training.permute_fusion
    if kernels == "engine" or (kernels == "compiled" and traits.compiles_moe_dispatch):
        return True
    return not _permutes_in_model_code(plan) and traits.moe_permutation is None


def resolve_grouped_gemm(plan: Plan) -> GroupedGemm:
    """Return `training.grouped_gemm`, or else the library's default."""
    training = plan.training
    if training.grouped_gemm or training.stacked_experts is False:
        return training.grouped_gemm or "loop"
    if training.traits.grouped_gemm and not training.stacked_experts:
        return training.traits.grouped_gemm
    if _select_router(plan) == "megatron":
        return "transformer-engine"
    return "triton" if plan.model.kernels in {"liger", "unsloth"} else "torch"


def has_expert_modules(plan: Plan) -> bool:
    """Return whether a loop calls the modules of each expert, instead of indexing a stack."""
    return not stacks_experts(plan.model, plan.training) and resolve_grouped_gemm(plan) == "loop"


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
