"""The plan's `[training]` section: library, objective, precision and optimizer."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, Literal, cast

from pydantic import Field
from typing_extensions import override

from rehearsal.models.fine_tuning.objective_heads import EntropyBonus
from rehearsal.parsing.toml_section import FieldCodec, InvalidValueError, Section, format_value
from rehearsal.simulator.planning.libraries.registry import LIBRARIES, TOOLS, resolve_traits
from rehearsal.simulator.planning.libraries.traits import Traits
from rehearsal.simulator.planning.precision.low_precision import high_precision_dtype
from rehearsal.simulator.planning.sections.value_types import (
    MAX_LAYERS,
    AmaxReductionGroup,
    ConvolutionAlgorithm,
    DispatchPrecision,
    Framework,
    GradientPrecision,
    Optimizer,
    Precision,
    QuantizedGemms,
)
from rehearsal.simulator.profiles.moe_software import GraphedModule, GroupedGemm, MoeDispatcher
from rehearsal.simulator.profiles.slowdowns import AttentionKernel

Objective = Literal["supervised", "dpo", "distillation", "grpo", "ppo"]
if TYPE_CHECKING:  # type checkers cannot compute a Literal
    LibraryName = str
    ToolName = str
else:
    LibraryName = Literal[*sorted(LIBRARIES)]
    ToolName = Literal[*sorted(TOOLS)]


def is_model_path(name: str) -> bool:
    """Return whether a `reference_model` is a config.json or a folder, and not a model's name."""
    return name.endswith((".json", "/")) or name.startswith((".", "/"))


@dataclass(frozen=True, slots=True)
class _ReferenceModelParser(FieldCodec):
    """Parses `reference_model`: a switch, a keyword, or the name or path of a model."""

    @override
    def parse(self, value: object) -> bool | str:
        """Return the validated value."""
        if isinstance(value, bool) or (isinstance(value, str) and value):
            return value
        raise InvalidValueError(
            f"expected a reference model, got {format_value(value)}",
            'use true, false, "precomputed", "copy", or the name or config.json of a model',
        )

    @override
    def schema(self) -> dict[str, Any]:
        """Return the JSON Schema of a boolean or a name."""
        return {"anyOf": [{"type": "boolean"}, {"type": "string", "minLength": 1}]}


def _default_gradient_precision(training: dict[str, Any]) -> GradientPrecision:
    """Return fp32 for Megatron-style bf16 training, otherwise the compute dtype.

    Source: NVIDIA/Megatron-LM, megatron/training/arguments.py
        (`accumulate_allreduce_grads_in_fp32`, which bf16 switches on).
    """
    precision = high_precision_dtype(training["precision"])
    traits = resolve_traits(training["library"], training["framework"])
    if traits.defaults_to_fp32_gradients and precision == "bf16":
        return "fp32"
    return "fp32" if precision == "tf32" else cast("GradientPrecision", precision)


class TrainingSection(Section):
    """Training library, objective, precision and optimizer."""

    library: LibraryName | None = Field(
        default=None,
        description="Training library. Unset keys in all tables then take [that"
        " library's defaults](libraries.md) instead of the defaults listed here.",
        examples=["torchtitan"],
    )
    tool: ToolName | None = Field(
        default=None,
        description="[Tool](libraries.md#tools) that launches the job on top of `library`;"
        " unset keys, including `library`, take its defaults. It has no effect with a library that"
        " it does not run on.",
        examples=["axolotl"],
    )
    objective: Objective = Field(
        default="supervised",
        description="What is optimized ([post-training](post-training.md)). With `dpo`, a sample"
        " is a pair of sequences. `distillation` matches a frozen teacher's logits. `grpo` and"
        " `ppo` train on generated responses, and `ppo` also trains a critic of the model's size.",
        examples=["dpo"],
    )
    reference_model: Annotated[bool | str, _ReferenceModelParser()] | None = Field(
        default=None,
        description="The objective's frozen reference model or teacher. true: a copy of the model,"
        " or its base weights under LoRA. `copy`: a copy under LoRA too. false or `precomputed`:"
        " none runs during training. Otherwise a model name, a Hugging Face repository id or the"
        " path of a config.json. Default: true, unless the objective is supervised.",
        examples=[False, "llama3-70b"],
    )
    entropy_bonus: EntropyBonus = Field(
        default="none",
        description="Kernels of the entropy term in a GRPO or PPO loss (verl's `entropy_coeff`),"
        " which takes further copies of the logits. Only an unfused loss counts it.",
    )
    precision: Precision = Field(
        default="bf16",
        description="Compute precision, which determines the peak FLOP/s. With fp8 (one scale per"
        " tensor), fp8-block (per 128 values, as in DeepSeek-V3), mxfp8 (per 32) and nvfp4 (per"
        " 16), the linear layers' GEMMs are quantized and everything else runs in bf16. The"
        " fixed-point formats use stochastic rounding.",
    )
    quantized: QuantizedGemms = Field(
        default="all",
        description="Which GEMMs of the transformer layers run in FP8 or FP4: all,"
        " only the routed `experts`, or only the `dense` ones.",
    )
    fp8_param_gather: bool = Field(
        default=False,
        description="Whether Megatron-LM stores quantized weights only in FP8, in two layouts, and"
        " all-gathers them in FP8 (mxfp8: in bf16). Modelled for zero = 1 without LoRA.",
    )
    fraction: Annotated[int, Field(ge=0, le=15)] | None = Field(
        default=None,
        description="Number of fractional bits of a fixed-point format. It affects"
        " numerics, not timing. Default: half of the bits.",
    )
    framework: Framework = Field(
        default="megatron",
        description="Which communication pattern is modelled: Megatron-LM's, or that of"
        " native PyTorch, which `simulate run` executes.",
    )
    gradient_precision: GradientPrecision = Field(
        default_factory=_default_gradient_precision,
        description="Data type of gradient accumulation and reduction. Default: the compute"
        " precision (fp32 for tf32, bf16 for FP8 and FP4). With framework = megatron, these and"
        " bf16 default to fp32, but bf16 is kept on a single GPU without gradient accumulation.",
    )
    amax_reduction_group: AmaxReductionGroup = Field(
        default="none",
        description="FP8 amax reduction group for Transformer Engine's delayed scaling:"
        " the TP ranks, or all ranks of the pipeline stage. The reduction runs after"
        " each pass of a stage.",
    )
    dispatch_precision: DispatchPrecision = Field(
        default="compute",
        description="Data type of the MoE dispatch all-to-all (tokens in forward,"
        " output gradients in backward): the compute precision, or fp8 with one scale"
        " per 128 values. The combine all-to-all always uses the compute precision.",
    )
    attention_kernel: AttentionKernel | None = Field(
        default=None,
        description="Fused attention kernel. NVIDIA: FlashAttention 1, 2 or 3, `cudnn`, or"
        " PyTorch's memory-`efficient` kernel, which fp32 and tf32 always use. AMD: `aiter`, `ck`"
        " (Composable Kernel) or `triton`. `sdpa` is PyTorch's choice for each layer, which"
        " [depends on the GPU and the library](how-it-works.md#attention-kernels). A GPU that lacks"
        " the kernel uses its counterpart. For eager attention, set"
        ' model.attention = "materialized". Default: the library\'s.',
        examples=["flash-3"],
    )
    grouped_gemm: GroupedGemm | None = Field(
        default=None,
        description="Implementation of the experts' GEMMs: Transformer Engine's GroupedLinear,"
        " `torch._grouped_mm` (a loop in C++ except in bf16 on Hopper and data-centre Blackwell),"
        " a Triton kernel (Liger, Unsloth, Primus-Turbo), or a Python loop over the experts"
        " (see stacked_experts). Default: the library's.",
        examples=["loop"],
    )
    stacked_experts: bool | None = Field(
        default=None,
        description="Whether one tensor holds the weights of all experts, as in transformers 5,"
        " or each expert has its own modules, as in transformers 4 and DeepSpeed-MoE. A loop over"
        " stacked experts fills a gradient of the whole stack for each expert. If false,"
        " grouped_gemm defaults to loop. Default: the library's.",
        examples=[False],
    )
    moe_dispatcher: MoeDispatcher | None = Field(
        default=None,
        description="MoE token dispatcher: NCCL's all-to-all, Megatron-LM's all-gather of all"
        " tokens, DeepEP or HybridEP. The last two make parallelism.expert_neighbours default to"
        " the GPUs of an NVLink domain. Default: deepep if expert_neighbours is above 1, else"
        " nccl. An imported Megatron-LM script that names no dispatcher gets allgather.",
        examples=["deepep"],
    )
    permute_fusion: bool | None = Field(
        default=None,
        description="Whether single kernels permute and combine the tokens of an MoE layer."
        " HybridEP always has them. Default: true, except for torchtitan's and transformers' own"
        " uncompiled code.",
        examples=[False],
    )
    router_fusion: bool = Field(
        default=False,
        description="Whether Transformer Engine fuses the MoE router's top-k selection and"
        " auxiliary loss, which saves host time.",
    )
    shared_expert_overlap: bool = Field(
        default=False,
        description="Whether Megatron-LM overlaps the shared experts' first GEMM with the token"
        " dispatch, and their second GEMM with the combine.",
    )
    parameter_precision: GradientPrecision | None = Field(
        default=None,
        description="Data type in which parameters are stored, and in which workers and parameter"
        " servers exchange them. Default: the compute precision, plus fp32 master weights that are"
        " not sent; fp32 for libraries that use autocast, and for PEFT's LoRA adapters. With"
        " zero = 3, only fp32 shards are stored, and they are cast when all-gathered."
        " Setting fp32 there also applies to the frozen weights under LoRA.",
    )
    master_weights: bool = Field(
        default=True,
        description="Whether the optimizer keeps fp32 master weights for 16-bit"
        " parameters. If false, the optimizer state is 16-bit too.",
    )
    autocast: bool = Field(
        default=False,
        description="Whether fp32 parameters are cast by torch.autocast, which keeps a"
        " low-precision copy of them from the forward to the backward pass.",
    )
    optimizer: Optimizer = Field(
        default="adam",
        description="Optimizer. It determines the size of the optimizer state and the"
        " memory traffic of the optimizer step. `adam-bf16` and `adam-fp32` keep both moments in"
        " that dtype, whatever the weights' is.",
    )
    optimizer_in_backward: bool = Field(
        default=False,
        description="Whether the backward pass applies and frees each gradient as soon as it is"
        " ready (torchtune's `optimizer_in_bwd`). Requires PyTorch on one GPU or with FSDP2, and"
        " no gradient accumulation.",
    )
    ema: bool = Field(
        default=False,
        description="Whether each step updates an exponential moving average (EMA) of the"
        " trainable weights: a copy in their dtype, which is sharded only as they are.",
    )
    offload: bool = Field(
        default=False,
        description="Whether the optimizer state and step are offloaded to the CPU, which copies"
        " updated parameters back after each step (DeepSpeed ZeRO-Offload). If the GPU shares the"
        " host's memory, offloaded tensors still count towards its peak.",
    )
    offload_fraction: Annotated[float, Field(gt=0, le=1)] = Field(
        default=1.0,
        description="Share of the parameters that an offloaded optimizer updates on the CPU. The"
        " rest keeps its state and fp32 gradients on the GPU. Requires Megatron-LM, or DeepSpeed"
        " ZeRO-3 (`ratio`).",
    )
    foreach: bool = Field(
        default=False,
        description="Whether Adam is PyTorch's foreach implementation, the default without"
        " `fused=True`. Its step holds one more tensor per parameter, and moves nearly three"
        " times the bytes.",
    )
    offload_parameters: bool = Field(
        default=False,
        description="Whether the parameter shards live in host memory and are copied to"
        " the GPU for each pass (FSDP's CPU offload, DeepSpeed's `offload_param`)."
        " Requires zero = 3, and offloads the optimizer too.",
    )
    offload_activations: bool = Field(
        default=False,
        description="Whether the activations that transformer layers save for the backward pass"
        " wait in host memory. With full activation checkpointing these are the layers' inputs.",
    )
    history: Annotated[int, Field(ge=1, le=MAX_LAYERS)] = Field(
        default=10, description="History size of the L-BFGS optimizer."
    )
    projection_rank: Annotated[int, Field(ge=1, le=MAX_LAYERS)] = Field(
        default=128,
        description="Rank to which GaLore and APOLLO project the gradients of the linear modules in"
        " the transformer layers. For their layer-wise variants, add `optimizer_in_backward`.",
    )
    loss_copies: Annotated[int, Field(ge=1, le=MAX_LAYERS)] = Field(
        default=1,
        description="Number of fp32 copies of the logits that are live during the loss,"
        " if that is more than `model.kernels` implies: 1 for an in-place loss"
        " (Megatron-LM), 3 for PyTorch's cross_entropy, and 4 for its loss_parallel.",
    )
    loss_parallel: bool | None = Field(
        default=None,
        description="Whether PyTorch's cross_entropy reads logits that are sharded over the TP"
        " ranks. If false, every rank holds the full logits, after an all-gather. Default:"
        " true, except with framework = megatron, no library and unfused `model.kernels`.",
        examples=[False],
    )
    convolution: ConvolutionAlgorithm = Field(
        default="auto",
        description="Convolution algorithm; layers that it does not support fall back"
        " to a GEMM. `auto` selects the fastest algorithm in the device's profile for"
        " each layer and pass. `cudnn-5.0` selects among those of early 2016, before"
        " Winograd transforms had separate kernels.",
    )
    channels_last: bool | None = Field(
        default=None,
        description="Whether activations use the channels-last (NHWC) layout. If false, each Tensor"
        " Core convolution pays for layout conversions. Default: as a captured module has them, and"
        " otherwise true except in tf32. PyTorch uses this layout only on request, and did not"
        " before 2020.",
        examples=[False],
    )
    precision_aware_optimizer: bool = Field(
        default=False,
        description="Whether Adam makes no fp32 copy of 16-bit gradients, and stores only the 16"
        " bits of a master weight that the bf16 weight lacks, as Megatron-LM's option does."
        " Megatron-LM always has it with `adam-bf16`.",
    )
    fused_accumulation: bool = Field(
        default=False,
        description="Whether weight-gradient GEMMs accumulate directly into the"
        " gradient buffer, as in Megatron-LM.",
    )
    gradient_copies: bool = Field(
        default=False,
        description="Whether the optimizer step copies its gradients into two flat"
        " buffers, one in their own data type and one in fp32, as DeepSpeed ZeRO-1"
        " does. The caching allocator keeps both reserved.",
    )
    cuda_graph: bool = Field(
        default=False,
        description="Whether the step is captured in a CUDA graph and launched as a whole.",
    )
    cuda_graph_modules: Annotated[tuple[GraphedModule, ...], Field(strict=False)] | None = Field(
        default=None,
        min_length=1,
        description="Modules of each transformer layer that get their own CUDA graph, while the"
        " rest runs eagerly: attention, mlp (dense), router (with the shared experts), preprocess"
        " (of the dispatcher), moe (the whole MoE layer). Default: none.",
        examples=[["attention", "router", "preprocess"]],
    )
    launch_blocking: bool = Field(
        default=False,
        description="Whether the host waits for each operator to finish before"
        " launching the next, as MXNet did in training before version 1.5.",
    )
    gradient_buffers: GradientPrecision | None = Field(
        default=None,
        description="Data type of a second full copy of the gradients: PyTorch DDP's"
        " buckets, or the backward pass's gradients when accumulation uses a wider type"
        " (DeepSpeed pipelines). Default: no second copy.",
        examples=["fp32"],
    )
    set_to_none: bool = Field(
        default=True,
        description="Whether PyTorch frees gradients after each step, as `zero_grad` does since"
        " 2.0. It lowers the peak memory of a step with one micro-batch, no pipeline and no ZeRO.",
    )
    expandable_segments: bool = Field(
        default=False,
        description="Whether PyTorch's caching allocator grows its segments instead of adding new"
        " ones (`PYTORCH_CUDA_ALLOC_CONF=expandable_segments:True`). It reduces fragmentation, and"
        " so the reserved memory.",
    )
    frozen_precision: Literal["fp32", "training"] | None = Field(
        default=None,
        description="Precision of LoRA's frozen weights that are not quantized, such as the"
        " embedding and the LM head of QLoRA. Default: fp32 for unsharded QLoRA with bitsandbytes"
        " in your own script, which is assumed to call PEFT's `prepare_model_for_kbit_training`."
        " With a tool such as TRL, with Unsloth or with unquantized experts: the `training`"
        " precision.",
    )
    load_on_host: bool = Field(
        default=False,
        description="Whether bitsandbytes' quantized weights wait in host memory until FSDP or"
        ' ZeRO-3 shards them, as with `device_map="cpu"` or transformers 4. If false, each GPU'
        " first loads the whole quantized model, which can be OOM.",
    )
    post_validation: bool = Field(
        default=False,
        description="Whether each pipeline rank runs its optimizer step before the"
        " global gradient norm is known and rolls it back if needed (post-validation in"
        " Zero Bubble). This removes the synchronization between steps.",
    )

    @property
    def traits(self) -> Traits:
        """How the library and the framework behave where no key describes it."""
        return resolve_traits(self.library, self.framework, gradient_copies=self.gradient_copies)

    @property
    def has_cpu_optimizer(self) -> bool:
        """Whether the optimizer's state and step are on the host."""
        return self.offload or self.offload_parameters

    @property
    def cpu_update_fraction(self) -> float:
        """The share of the parameters whose optimizer state and step are on the host."""
        return self.offload_fraction if self.has_cpu_optimizer else 0.0

    @property
    def offloads(self) -> bool:
        """Whether optimizer state, parameters or activations are offloaded to host memory."""
        return self.has_cpu_optimizer or self.offload_activations
