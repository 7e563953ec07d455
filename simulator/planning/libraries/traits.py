"""How a training library behaves where no plan key describes it.

Code that models a library reads a trait, never the name of the library or framework.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from rehearsal.models.kernel_work import MoePermutation
from rehearsal.simulator.profiles.moe_software import GroupedGemm, MoeDispatcher, MoeRouter


@dataclass(frozen=True, slots=True, kw_only=True)
class Traits:
    """The behaviour that follows from a plan's library, framework and `gradient_copies`."""

    # Set by a library's record.
    has_dtensors: bool = True
    """Whether native sharding would be FSDP2's, and not FSDP1 or the library's own code."""
    shards_experts_evenly: bool = False
    """Whether FSDP2 shards dimension 1 of stacked experts, where they are fewer than the shards."""
    expert_padding_release: str = ""
    """The record of an exported release that does so only under EP. Reports name it."""
    casts_parameters: bool = False
    """Whether mixed precision hands 16-bit parameters to every module, LoRA adapters included."""
    upcasts_head_outputs: bool = True
    """Whether an objective's head gets fp32 logits, as accelerate casts them."""
    has_zero_3_hooks: bool = False
    """Whether ZeRO-3 runs DeepSpeed's Python hooks around each module."""
    binds_hook_arguments: bool = False
    """Whether those hooks define `setup_context`, so that each call inspects their signature."""
    flattens_on_device: bool = False
    """Whether ZeRO-1 and ZeRO-2 flatten the weights on the GPU, if it has room for two copies."""
    defers_hsdp_all_reduce: bool = False
    """Whether HSDP's replicas all-reduce only in the last micro-batch, and not in each."""
    has_projection_modules: bool = False
    """Whether its own models have separate Q, K, V, gate and up projections."""
    compiles_blocks: bool = False
    """Whether it applies `torch.compile` to each transformer block."""
    has_small_first_bucket: bool = False
    """Whether it leaves a default bucket size unset, so that DDP starts with 1 MiB."""
    gathers_moe_tokens: bool = False
    """Whether every TP rank of an MoE layer routes and combines all tokens."""
    moe_router: MoeRouter | None = "transformers"
    """Whose code routes and permutes the tokens of an MoE layer; None if the kernels decide."""
    moe_dispatchers: tuple[MoeDispatcher, ...] = ("nccl",)
    """The token dispatchers that it offers, the usually fastest first."""
    moe_permutation: MoePermutation | None = None
    """How its own unfused code permutes and combines those tokens."""
    compiles_moe_dispatch: bool = True
    """Whether `torch.compile` covers that code, and so fuses it."""
    balances_round_robin: bool = False
    """Whether it forces balance by giving each token consecutive experts, and not random ones."""
    grouped_gemm: GroupedGemm | None = None
    """How experts run, if neither the router nor `model.kernels` decides."""
    stacks_experts: bool = False
    """The default of `training.stacked_experts`: whether it stands for transformers 5."""
    enables_input_grads: bool = False
    """Whether checkpointing makes all embeddings require gradients, even a frozen encoder's."""
    attention_kernel: str | None = None
    """The fused attention kernel that it calls, if `model.kernels` does not decide."""
    prefers_cudnn_attention: bool = False
    """Whether its PyTorch is recent enough for SDPA to prefer cuDNN on Hopper."""
    offloads_to_fit: bool = False
    """Whether it offloads activations if the job fits only that way."""
    runs_hf_trainer: bool = False
    """Whether its jobs run the Trainer of transformers, on samples of varying length."""
    gathers_whole_reference: bool = False
    """Whether DPO under FSDP2 gathers the whole reference model at once."""
    reads_each_loss: bool = True
    """Whether the host waits for the GPU between micro-batches, to check or log their losses."""
    uses_grpc: bool = False
    """Whether its workers reach parameter servers through gRPC."""

    # Set by the framework.
    defaults_to_fp32_gradients: bool = False
    """Whether bf16 training accumulates in fp32. A library states this in its defaults instead."""
    uses_torch_ddp: bool = False
    """Whether gradients are reduced in DDP's buckets, and not in place in one flat buffer."""
    uses_torch_sharding: bool = False
    """Whether ZeRO runs as FSDP or `ZeroRedundancyOptimizer`, and not as in Megatron-LM."""
    uses_torch_tp: bool = False
    """Whether TP, sequence parallelism and the sharded loss issue DTensor's collectives."""
    uses_torch_cp: bool = False
    """Whether context parallelism runs in eager PyTorch, and not in Transformer Engine."""
    uses_torch_servers: bool = False
    """Whether parameter servers use `torch.distributed`, without gRPC or sums on the host."""
    defaults_to_eager_kernels: bool = False
    """Whether a model without `model.kernels` runs PyTorch's own operators and precision rules."""
    stops_recompute_early: bool = False
    """Whether checkpointing stops once all saved tensors are restored."""
    scatters_sends: bool = True
    """Whether each TP rank can send just its slice of an activation to the next stage."""
    allocates_gradients_lazily: bool = False
    """Whether autograd allocates each gradient, so that `zero_grad` can free it."""
    retains_graph_for_wgrad: bool = False
    """Whether a split backward pass frees no activations until its weight-gradient pass."""

    # Set by `training.gradient_copies`, which stands for DeepSpeed's engine.
    retains_stage_outputs: bool = False
    """Whether a pipeline stage keeps its output until the backward pass."""
    keeps_gradient_partitions: bool = False
    """Whether sharded gradients live in flat buffers that are never freed."""
    updates_in_sub_groups: bool = False
    """Whether ZeRO-3 updates its shard one `sub_group_size` at a time."""
    reduces_tied_grads_uncast: bool = False
    """Whether fp16 training all-reduces tied gradients in fp16, even if the others are in fp32."""


def with_native_pytorch(traits: Traits) -> Traits:
    """Return the traits under `framework = "torch"`."""
    return replace(
        traits,
        defaults_to_fp32_gradients=False,
        uses_torch_ddp=True,
        uses_torch_sharding=True,
        uses_torch_tp=True,
        uses_torch_cp=True,
        uses_torch_servers=True,
        uses_grpc=False,
        defaults_to_eager_kernels=True,
        stops_recompute_early=True,
        scatters_sends=False,
        allocates_gradients_lazily=True,
        retains_graph_for_wgrad=True,
    )


def with_gradient_copies(traits: Traits) -> Traits:
    """Return the traits under `gradient_copies = true`."""
    return replace(
        traits,
        retains_stage_outputs=True,
        keeps_gradient_partitions=True,
        updates_in_sub_groups=True,
        reduces_tied_grads_uncast=True,
    )
