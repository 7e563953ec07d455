"""The table of a plan on number formats and the optimizer."""

from __future__ import annotations

from typing import Annotated, Any, cast

from pydantic import Field

from rehearsal.simulator.planning.tables.section import Section
from rehearsal.simulator.planning.tables.value_types import (
    MAX_LAYERS,
    ConvolutionAlgorithm,
    DispatchPrecision,
    Framework,
    GradientPrecision,
    Library,
    Optimizer,
    Precision,
    ScaleGroup,
)


def _gradient_precision(training: dict[str, Any]) -> GradientPrecision:
    """What Megatron-LM sums in, or else what passes leave; libraries have their own.

    Source: NVIDIA/Megatron-LM, megatron/training/arguments.py
        (`accumulate_allreduce_grads_in_fp32`, which bf16 switches on).
    """
    precision: Precision = training["precision"]
    is_megatron = training["framework"] == "megatron" and training["library"] is None
    if is_megatron and precision in {"bf16", "fp8"}:
        return "fp32"
    others: dict[Precision, GradientPrecision] = {"tf32": "fp32", "fp8": "bf16"}
    return others.get(precision, cast("GradientPrecision", precision))


class TrainingSection(Section):
    """Number formats and the optimizer."""

    library: Library | None = Field(
        default=None,
        description="Software that trains: keys of all tables that are left out are"
        " then as it has them ([what each sets](libraries.md)), and not as below.",
        examples=["torchtitan"],
    )
    precision: Precision = Field(
        default="bf16",
        description="Number format of compute, which sets the peak; fp8 is that of"
        " products with weights, with all else in bf16; fixed point rounds at random.",
    )
    fraction: Annotated[int, Field(ge=0, le=15)] | None = Field(
        default=None,
        description="Bits of a fixed-point number after the point; they change what is"
        " computed, and not the time.",
    )
    framework: Framework = Field(
        default="megatron",
        description="Whose rules say what is sent: Megatron-LM's, or torch's own, which"
        " `simulate run` executes.",
    )
    gradient_precision: GradientPrecision = Field(
        default_factory=_gradient_precision,
        description="Number format in which gradients are summed; left out, that of"
        " compute (fp32 for tf32, bf16 for fp8), but for framework = megatron fp32 for"
        " bf16 and fp8; bf16 stays where one device computes its batch at once.",
    )
    scale_group: ScaleGroup = Field(
        default="none",
        description="Ranks that agree, after each pass of a stage, on the largest"
        " numbers from which fp8 scales come: the tensor ranks, or all of the stage"
        " (Transformer Engine's delayed scaling).",
    )
    dispatch_precision: DispatchPrecision = Field(
        default="compute",
        description="Number format in which tokens, and gradients of what comes back,"
        " are sent to experts: that of compute, or fp8 with a scale for every 128"
        " numbers; what experts send is in that of compute.",
    )
    parameter_precision: GradientPrecision | None = Field(
        default=None,
        description="Number format in which parameters are kept; left out, that of"
        " compute with an fp32 copy for the optimizer, or, where zero = 3, fp32 alone,"
        " which is cast when it is gathered.",
    )
    master_weights: bool = Field(
        default=True,
        description="Whether the optimizer has an fp32 copy of 16-bit parameters;"
        " without one its states are in their format too.",
    )
    autocast: bool = Field(
        default=False,
        description="Whether fp32 parameters are cast by torch.autocast, which keeps"
        " them in the format of compute too, from forward to backward.",
    )
    optimizer: Optimizer = Field(
        default="adam",
        description="Sets the optimizer's state in memory, and the bytes of its step.",
    )
    offload: bool = Field(
        default=False,
        description="Whether the optimizer's states are on the host, which updates"
        " parameters and sends them back after each step (DeepSpeed's ZeRO-Offload).",
    )
    history: Annotated[int, Field(ge=1, le=MAX_LAYERS)] = Field(
        default=10,
        description="Pairs of steps and gradients that lbfgs keeps.",
    )
    loss_copies: Annotated[int, Field(ge=1, le=MAX_LAYERS)] = Field(
        default=1,
        description="Copies of the logits in fp32 that the loss has at once: 1 where"
        " it overwrites them (Megatron-LM), 3 as torch's cross_entropy makes them, 4 as"
        " its loss_parallel does.",
    )
    convolution: ConvolutionAlgorithm = Field(
        default="auto",
        description="How convolutions are computed, a matrix product where that cannot"
        " be done; auto takes the fastest for each layer and direction among those that"
        " the device's profile offers; cudnn-5.0 among those of the first half of"
        " 2016, where Winograd's transforms had no kernels of their own.",
    )
    channels_last: bool | None = Field(
        default=None,
        description="Whether feature maps are kept channels last (NHWC), as tensor"
        " cores read them; else each convolution on those reorders them. Left out, in"
        " 16 bits, which PyTorch has if told so, and never before 2020.",
        examples=[False],
    )
    fused_accumulation: bool = Field(
        default=False,
        description="Whether the products that give gradients of weights add them to"
        " the sum so far (Megatron-LM's gradient accumulation fusion).",
    )
    gradient_copies: bool = Field(
        default=False,
        description="Whether the optimizer's step copies the gradients that it works on"
        " into one block of their format and one of fp32, as DeepSpeed's ZeRO-1 does;"
        " the allocator keeps the place of both.",
    )
    cuda_graph: bool = Field(
        default=False,
        description="Whether a step was captured in a CUDA graph, which the host"
        " launches as a whole.",
    )
    launch_blocking: bool = Field(
        default=False,
        description="Whether the host waits for each operator before it launches the"
        " next, as MXNet's engine does in training before 1.5.",
    )
    gradient_buffers: GradientPrecision | None = Field(
        default=None,
        description="Number format of a second copy of all gradients beside their sums:"
        " of the buckets that torch's DDP sends, or of what backward passes make where"
        " sums are wider (DeepSpeed's pipelines); left out, there is none.",
        examples=["fp32"],
    )
    set_to_none: bool = Field(
        default=True,
        description="Whether PyTorch frees gradients after each step, as `zero_grad`"
        " does since 2.0. It lowers the peak memory of a step with one micro-batch, no"
        " pipeline and no ZeRO.",
    )
    post_validation: bool = Field(
        default=False,
        description="Whether each pipeline rank steps before all have agreed on the"
        " gradient norm, and takes the step back where that was wrong, so that steps"
        " follow one another without a gap.",
    )
