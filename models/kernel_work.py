"""The FLOP, bytes and GEMM dimensions of one kernel, without its duration.

A `KernelWork` is the smallest unit whose time is estimated. The operators of a layer produce it for
the `ShardSpec` of one GPU.

Limits: FLOP count only GEMMs and convolutions (two per multiply-add), as in
`torch.utils.flop_counter`. Elementwise kernels cost only their memory traffic.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from rehearsal.models.elementwise.memory_passes import MemoryPasses
from rehearsal.models.records import record

KernelKind = Literal["matrix", "grouped", "local", "attention", "memory", "maps", "scores", "loss"]
Direction = Literal["forward", "input", "weight"]
PASS_LETTERS: dict[Direction, str] = {"forward": "F", "input": "I", "weight": "W"}
"""The suffix of a kernel's name, by the direction that it computes."""
MoePermutation = Literal[
    "fused", "transformer-engine", "atomic-scatter", "weighted-sum", "padded-bmm", "sorted-scatter"
]
"""The ways to permute and combine the tokens of an MoE layer; see `moe_permutation`."""


@dataclass(frozen=True, slots=True)
class QuantizationSpec:
    """How the operands of linear layers are quantized to a low-precision format.

    Fields:
        operand_bytes: Bytes per quantized element.
        num_reads: How often a cast reads its operand. 2: once for the amax and once to cast. 1: the
            kernel that wrote the operand found the amax. 0: that kernel also casts ("fused casts"),
            and weights are cast once per step.
        num_shards: TP ranks that each cast their shard of an operand before the all-gather; 1 if
            the operand is cast after it.
        scope: Which GEMMs are quantized: `all`, `experts` or `dense`.
        is_block_scaled: Whether each block of values has its own scale. If so, a transposed operand
            is quantized again from the high-precision tensor.
        is_cached: Whether block scaling quantizes weights once per step, and writes an activation
            and its transpose in one cast.
        saves_quantized_inputs: Whether backward uses saved block-scaled inputs instead of
            high-precision ones.
    """

    operand_bytes: float
    num_reads: int = 2
    num_shards: float = 1
    scope: str = "all"
    is_block_scaled: bool = False
    is_cached: bool = False
    saves_quantized_inputs: bool = False


@record()
class ExpertShardSpec:
    """How the experts of an MoE layer are spread over GPUs, and how tokens reach them.

    Fields:
        ep_size: A GPU holds 1 / ep_size of the experts, and runs them on the tokens of ep_size
            GPUs.
        load_imbalance: Tokens on the busiest GPU divided by the mean.
        has_unsharded_experts: Whether the TP ranks count as EP ranks, so that no expert is sharded
            (expert TP size 1).
        dispatch_dtype_bytes: Bytes per dispatched element; None for the compute dtype.
        dispatch_group_size: EP ranks that share one copy of a dispatched token; 1 if each expert
            gets its own copy.
        max_groups_per_token: Limit on the groups that a token is routed to; 0 for none.
        gathers_tokens: Whether sequence-parallel ranks all-gather their tokens before routing, as
            in torchtitan 0.2, instead of routing their own.
        sends_unique_tokens: Whether a token is sent once to each GPU that has any of its experts,
            as in DeepEP, instead of once for each expert.
        sends_all_tokens: Whether all tokens are all-gathered to all EP ranks.
        is_round_robin: Whether a benchmark's router gives each token consecutive experts.
        permutation: Replaces the permutation of the model's own code.
    """

    ep_size: float = 1
    load_imbalance: float = 1
    has_unsharded_experts: bool = False
    dispatch_dtype_bytes: float | None = None
    dispatch_group_size: float = 1
    max_groups_per_token: float = 0
    gathers_tokens: bool = False
    sends_unique_tokens: bool = False
    sends_all_tokens: bool = False
    is_round_robin: bool = False
    permutation: MoePermutation | None = None


@record()
class ShardSpec:
    """The batch size, parallel sizes and dtypes with which one GPU runs a layer.

    Fields:
        samples: Micro-batch size, divided by the CP size.
        sp_size: The TP size with sequence parallelism, else 1. It shards the operators outside the
            tensor-parallel regions.
        dtype_bytes: Bytes per activation or weight in the compute dtype.
        grad_dtype_bytes: Bytes per accumulated gradient element.
        cp_size: Needed by attention, whose queries attend to the keys of all CP ranks.
        cp_gather_size: CP ranks whose tokens a GPU gathers to get full sequences, before it passes
            on only its own; 1 without gathering.
        fuse_grad_accumulation: Whether the wgrad GEMM also accumulates the gradient.
        quantization: None if the GEMMs run in the compute dtype.
        attended_fraction: Fraction of a full-length sequence's keys that a token attends to, for
            shorter or packed sequences.
        saves_gathered_input: Whether a column-parallel layer saves its all-gathered input, as under
            DTensor, instead of its sequence shard.
        graphed_modules: The modules of each block that have their own CUDA graphs.
        is_graphed: Whether one of those graphs contains the operator that gets this spec.
        adopts_grads: Whether a new gradient becomes the parameter's, so that no kernel adds it.
    """

    samples: float
    tp_size: float = 1
    sp_size: float = 1
    dtype_bytes: float = 2
    grad_dtype_bytes: float = 2
    cp_size: float = 1
    cp_gather_size: float = 1
    fuse_grad_accumulation: bool = False
    quantization: QuantizationSpec | None = None
    experts: ExpertShardSpec = ExpertShardSpec()
    attended_fraction: float = 1
    saves_gathered_input: bool = False
    graphed_modules: tuple[str, ...] = ()
    is_graphed: bool = False
    adopts_grads: bool = False

    @property
    def quantized_dtype_bytes(self) -> float | None:
        """Bytes per quantized GEMM operand element, or None without quantization."""
        return self.quantization.operand_bytes if self.quantization else None

    @property
    def has_fused_casts(self) -> bool:
        """Whether kernels write GEMM operands directly in the quantized format."""
        return self.quantization is not None and not self.quantization.num_reads

    @property
    def gemm_input_dtype_bytes(self) -> float:
        """Bytes per element of a GEMM input that is saved or all-gathered."""
        # Without fused casts the high-precision input is saved, unless block scaling replaces it.
        if self.quantization is None or (
            self.quantization.num_reads and not self.quantization.saves_quantized_inputs
        ):
            return self.dtype_bytes
        return self.quantization.operand_bytes


@dataclass(frozen=True, slots=True)
class ConvShape:
    """The dimensions of a convolution, for choosing among its algorithms.

    Fields:
        direction: Whether it computes the output, input gradient or weight gradient.
        channels_in, channels_out: Per group.
        input_elements: Per sample.
    """

    direction: Direction
    samples: float
    groups: float
    channels_in: float
    channels_out: float
    kernel_size: tuple[int, int]
    stride: int
    output_size: tuple[int, int]
    input_elements: float
    dtype_bytes: float

    @property
    def is_depthwise(self) -> bool:
        """Whether each filter reads a single one of several channels."""
        return self.groups > 1 and self.channels_in == 1


@dataclass(frozen=True, slots=True)
class AttentionWork:
    """The FLOP, masking and memory traffic of a fused attention kernel.

    Fields:
        heads: Score matrices: attention heads times samples.
        unmasked_fraction: Fraction of a score matrix inside the mask and window.
        flop: Matmul FLOP per query-key pair.
        special_ops: Exponentials and equally slow arithmetic per query-key pair.
        exposed_bytes: Memory traffic that does not overlap with the matmuls.
        head_dim: Query and key features per head.
        masked_fraction: Fraction of the calls that pass a mask tensor, and so skip no scores.
        v_head_dim: Value features per head.
    """

    heads: float
    unmasked_fraction: float
    flop: float
    special_ops: float
    exposed_bytes: float
    is_backward: bool = False
    head_dim: float = 128
    masked_fraction: float = 0.0
    v_head_dim: int = 128


@record()
class KernelWork:
    """The FLOP, memory traffic and shape of one kernel on one GPU.

    Fields:
        name: Shown in traces, such as `fc1 forward`.
        kind: `matrix` for GEMMs and convolutions, `grouped` for grouped GEMMs, `local` for custom
            kernels over small matrices, `attention` for fused attention. The rest are memory-bound
            and differ in efficiency: `memory` for streaming kernels, `maps` for kernels over
            feature maps, `scores` for long rows of attention scores, `loss` for unfused passes over
            fp32 logits.
        rows, columns, inner, batch: The kernel computes `batch` matmuls of (rows x inner) @ (inner
            x columns). Zero for memory-bound kernels.
        launches: CUDA kernels that the framework launches for it.
        conv_shape: Set for convolutions, which have other algorithms than a GEMM.
        is_low_precision: Whether it runs at the peak rate of the quantized format.
        function: Key into a profile's measured kernels, such as `gelu activation backward`.
        attention: Set for fused attention, which has its own occupancy model.
        passes: The parts of a memory-bound kernel's traffic that do not stream.
        is_fp32: Whether a GEMM runs in fp32 without tensor cores, whatever the plan's precision.
        expert_direction: Set for the grouped GEMMs of experts, whose time depends on the library.
        is_graphed: Whether a module's CUDA graph replays it, so that the host does not launch it.
        is_compression: Whether it compresses gradients, which a step on one GPU does not.
        row_bytes: The length of a matrix's rows, if nothing pads them for aligned loads; else 0.
        scan, serial_chunks: The kind of a chunked scan, and the chunks of its longest sequence.
    """

    name: str
    kind: KernelKind
    flop: float
    bytes_accessed: float
    rows: float = 0
    columns: float = 0
    inner: float = 0
    batch: float = 0
    launches: float = 1
    conv_shape: ConvShape | None = None
    is_low_precision: bool = False
    function: str = ""
    attention: AttentionWork | None = None
    passes: MemoryPasses = ()
    is_fp32: bool = False
    expert_direction: Direction | None = None
    is_graphed: bool = False
    is_compression: bool = False
    scan: str = ""
    serial_chunks: float = 0
    row_bytes: float = 0


def gemm_kernel(  # noqa: PLR0913 - the four dimensions of a batched matmul
    name: str,
    *,
    rows: float,
    columns: float,
    inner: float,
    batch: float,
    dtype_bytes: float,
    operand_bytes: float | None = None,
    function: str = "",
) -> KernelWork:
    """Return a kernel of `batch` matmuls (rows x inner) @ (inner x columns).

    FLOP = 2 · batch · rows · columns · inner;
    bytes = dtype_bytes · batch · (rows·inner + inner·columns + rows·columns)

    If the two operands are quantized, `operand_bytes` is their element size.
    """
    is_quantized = operand_bytes is not None
    if operand_bytes is None:
        bytes_accessed = dtype_bytes * batch * (rows * inner + inner * columns + rows * columns)
    else:
        operand_elements = rows * inner + inner * columns
        bytes_accessed = batch * (operand_bytes * operand_elements + dtype_bytes * rows * columns)
    flop = 2.0 * batch * rows * columns * inner
    dims = (rows, columns, inner, batch)
    return KernelWork(
        name,
        "matrix",
        flop,
        bytes_accessed,
        *dims,
        is_low_precision=is_quantized,
        function=function,
    )


def memory_kernel(  # noqa: PLR0913 - fields of the kernel
    name: str,
    bytes_accessed: float,
    *,
    launches: float = 1,
    kind: KernelKind = "memory",
    function: str = "",
    passes: MemoryPasses = (),
) -> KernelWork:
    """Return a memory-bound kernel, which has no FLOP."""
    return KernelWork(
        name, kind, 0.0, bytes_accessed, launches=launches, function=function, passes=passes
    )
