"""The operators of a mixture of experts: token permutation and grouped GEMMs.

A router assigns each token to k of E experts. The dispatch copies the token to its experts, one
grouped GEMM with equal groups runs them, and the combine sums the k results. Lowering adds the
all-to-alls of expert parallelism.

Assumes: balanced routing. Each expert gets tokens · k / E rows per sample, times the capacity
factor. Lowering adds the load imbalance between GPUs.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass, replace
from math import ceil, gcd
from typing import Literal

from typing_extensions import override

from rehearsal.models.elementwise.elementwise_costs import ElementwiseCost
from rehearsal.models.experts.moe_permutation import PERMUTATION_COSTS
from rehearsal.models.experts.moe_routing import groups_reached, node_imbalance
from rehearsal.models.kernel_work import (
    PASS_LETTERS,
    Direction,
    KernelWork,
    MoePermutation,
    ShardSpec,
    gemm_kernel,
    memory_kernel,
)
from rehearsal.models.operators.operator import ParameterFree, Split


@dataclass(frozen=True, slots=True)
class ExpertLinear:
    """One linear layer per expert, run as a grouped GEMM.

    The GEMM dimensions include the padding up to `capacity_factor`, but the FLOP do not. FP8 weight
    casts, once per step, take no time.

    Fields:
        rows_per_sample: Over all experts: tokens times `top_k`.
        has_bias: The bias is fused into the GEMM.
    """

    name: str
    rows_per_sample: int
    in_features: int
    out_features: int
    num_experts: int
    top_k: int
    split: Split
    capacity_factor: float = 1.0
    has_bias: bool = False
    is_frozen: bool = False

    is_core_attention = False

    @property
    def parameters(self) -> int:
        """Number of trainable weights and biases of all experts."""
        if self.is_frozen:
            return 0
        rows = self.in_features + 1 if self.has_bias else self.in_features
        return self.num_experts * rows * self.out_features

    @property
    def active_parameters(self) -> int:
        """Number of parameters used per token."""
        rows = self.in_features + 1 if self.has_bias else self.in_features
        return self.top_k * rows * self.out_features

    def _local_gemm_dims(self, shard: ShardSpec) -> tuple[float, float, float]:
        """Return `(rows, columns, inner)` of one expert's GEMM."""
        columns = self.out_features / (shard.tp_size if self.split is Split.COLUMN else 1)
        inner = self.in_features / (shard.tp_size if self.split is Split.ROW else 1)
        # Each local expert receives its tokens from all EP ranks.
        rows = self.rows_per_sample * shard.samples * shard.experts.ep_size / self.num_experts
        return self.capacity_factor * rows, columns, inner

    def _gemm_kernel(
        self, direction: Direction, shard: ShardSpec, dims: tuple[float, float, float]
    ) -> KernelWork:
        rows, columns, inner = dims
        gemm = gemm_kernel(
            f"{self.name} {PASS_LETTERS[direction]}",
            rows=rows,
            columns=columns,
            inner=inner,
            batch=self.num_experts / shard.experts.ep_size,
            dtype_bytes=shard.dtype_bytes,
            operand_bytes=shard.quantized_dtype_bytes,
        )
        # Padding rows are executed but are no model FLOP. Dropped tokens reduce both.
        padding_factor = max(1.0, self.capacity_factor)
        flop = gemm.flop / padding_factor
        return replace(gemm, kind="grouped", flop=flop, expert_direction=direction)

    def _cast_kernels(
        self, pass_letter: str, shard: ShardSpec, features: float
    ) -> tuple[KernelWork, ...]:
        """Return the cast of the input or output gradient, if it is quantized.

        The tensor is read for the amax and for the cast, and written in both layouts. A tensor that
        was dispatched in low precision is only transposed: the input of the first GEMM and the
        output gradient of the last.
        """
        quantization = shard.quantization
        if quantization is None:
            return ()
        dispatched_pass = "F" if self.split is Split.COLUMN else "I"
        read_bytes = shard.dtype_bytes * max(quantization.num_reads, 1)
        if shard.experts.dispatch_dtype_bytes is not None and pass_letter == dispatched_pass:
            read_bytes = 0.0
        num_elements = (
            self._local_gemm_dims(shard)[0] * features * self.num_experts / shard.experts.ep_size
        )
        bytes_accessed = (read_bytes + 2 * quantization.operand_bytes) * num_elements
        return (memory_kernel(f"{self.name} cast {pass_letter}", bytes_accessed),)

    def forward(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the forward grouped GEMM of all local experts, and any cast of its input."""
        rows, columns, inner = self._local_gemm_dims(shard)
        gemm = self._gemm_kernel("forward", shard, (rows, columns, inner))
        return (*self._cast_kernels("F", shard, inner), gemm)

    def backward_input(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the kernels of dX = dY Aᵀ for each expert."""
        rows, columns, inner = self._local_gemm_dims(shard)
        gemm = self._gemm_kernel("input", shard, (rows, inner, columns))
        return (*self._cast_kernels("I", shard, columns), gemm)

    def backward_weight(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the kernel of dA = Xᵀ dY for each expert."""
        if self.is_frozen:
            return ()
        rows, columns, inner = self._local_gemm_dims(shard)
        return (self._gemm_kernel("weight", shard, (inner, columns, rows)),)

    def saved_bytes(self, shard: ShardSpec) -> float:
        """Return the input bytes saved for backward, including padding to expert capacity.

        With sequence parallelism, the rows are all-gathered before the first GEMM and saved
        unsharded.
        """
        if self.is_frozen:
            return 0.0
        divisor = shard.tp_size if self.split is Split.ROW else 1
        elements = self.capacity_factor * self.rows_per_sample * self.in_features
        return shard.gemm_input_dtype_bytes * shard.samples * elements / divisor

    def wgrad_operand_bytes(self, shard: ShardSpec) -> float:
        """Return the bytes of the input and the output gradient, which wgrad reads."""
        _, columns, _ = self._local_gemm_dims(shard)
        elements = self.capacity_factor * self.rows_per_sample * columns
        return self.saved_bytes(shard) + shard.dtype_bytes * shard.samples * elements


@dataclass(frozen=True, slots=True)
class MergedAdapterMatrix(ExpertLinear):
    """A LoRA matrix of all experts that PEFT merges into their weights in each forward pass.

    The experts then run on W + s B A, which they save, and compute its full gradient. The kernels
    of both matrices belong to B, and count the FLOP of two low-rank GEMMs per token.

    Source: huggingface/peft @5d602fd, `tuners/lora/layer.py` (`ParamWrapper`).

    Fields:
        merged_in_features: The input features of the experts for B; 0 for A.
    """

    merged_in_features: int = 0

    def _merged_experts(self) -> ExpertLinear:
        """Return the experts with their merged weights, which need a gradient."""
        sizes = self.merged_in_features, self.out_features, self.num_experts, self.top_k
        return ExpertLinear(
            self.name, self.rows_per_sample, *sizes, self.split, self.capacity_factor
        )

    def _weight_bytes(self, shard: ShardSpec) -> float:
        num_shards = shard.tp_size * shard.experts.ep_size
        return shard.dtype_bytes * self._merged_experts().parameters / num_shards

    def _low_rank_flop(self, shard: ShardSpec) -> float:
        """Return the FLOP of one pass through A and B."""
        up_flop = self._gemm_kernel("forward", shard, self._local_gemm_dims(shard)).flop
        return up_flop * (1 + self.merged_in_features / self.out_features)

    @override
    def forward(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the kernels that write B A (one pass), scale it (two) and add W (three)."""
        if not self.merged_in_features:
            return ()
        merge = memory_kernel(f"{self.name} merge F", 6 * self._weight_bytes(shard), launches=5)
        return (replace(merge, flop=self._low_rank_flop(shard)),)

    @override
    def backward_input(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return no kernels, because the experts' input gradient includes the adapter's."""
        return ()

    @override
    def backward_weight(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the merged weight's gradient, its scaling (two passes) and its two reductions."""
        if not self.merged_in_features:
            return ()
        (gemm,) = self._merged_experts().backward_weight(shard)
        reduce = memory_kernel(f"{self.name} merge W", 4 * self._weight_bytes(shard), launches=5)
        return replace(gemm, flop=2 * self._low_rank_flop(shard)), reduce

    @override
    def saved_bytes(self, shard: ShardSpec) -> float:
        """Return the bytes of the merged weights and of the experts' input."""
        if not self.merged_in_features:
            return 0.0
        return self._weight_bytes(shard) + self._merged_experts().saved_bytes(shard)


def build_expert_adapter(
    experts: ExpertLinear, rank: int, *, is_merged: bool
) -> tuple[ExpertLinear, ExpertLinear]:
    """Build the LoRA matrices A and B of all experts, as grouped GEMMs unless they are merged."""
    name = f"{experts.name} adapter"
    without_bias = replace(experts, has_bias=False)
    lora_a = replace(without_bias, name=f"{name} down", out_features=rank, split=Split.ROW)
    lora_b = replace(without_bias, name=f"{name} up", in_features=rank, split=Split.COLUMN)
    if not is_merged:
        return lora_a, lora_b
    return (
        MergedAdapterMatrix(**asdict(lora_a)),
        MergedAdapterMatrix(**asdict(lora_b), merged_in_features=experts.in_features),
    )


@dataclass(frozen=True, slots=True)
class TokenExchange(ParameterFree):
    """The dispatch of tokens to their experts, or the combine of their results.

    Each is the backward of the other. A row is one token's copy for one of its `top_k` experts.
    A fused kernel saves nothing: the experts save their input, and apply the routing weights before
    their last GEMM, as Megatron-Core does since 2025 (from memory).

    Fields:
        tokens: Per sample.
        permutation: That of the model's own code, which a library may replace.
    """

    name: str
    direction: Literal["dispatch", "combine"]
    tokens: int
    features: int
    top_k: int
    num_experts: int
    capacity_factor: float = 1.0
    permutation: MoePermutation = "fused"

    split = Split.NONE
    is_core_attention = False

    def _get_costs(self, shard: ShardSpec) -> tuple[ElementwiseCost, ElementwiseCost | None]:
        """Return the costs of the permutation, and of the sort by expert if there is one."""
        experts = shard.experts
        costs = PERMUTATION_COSTS[experts.permutation or self.permutation]
        has_several_senders = experts.ep_size * gathered_tp_size(shard) > 1
        needs_sort = has_several_senders and self.num_experts > experts.ep_size
        has_sort = (needs_sort or costs.always_sorts) and not permutes_at_receiver(shard)
        if self.direction == "dispatch":
            return costs.dispatch, costs.sort if has_sort else None
        return costs.combine, costs.unsort if has_sort else None

    def permute_kernels(self, shard: ShardSpec, *, is_backward: bool) -> tuple[KernelWork, ...]:
        """Return the kernel that copies tokens into rows, or sums rows into tokens."""
        row_bytes = self.exchanged_bytes(shard)
        token_bytes = self.token_bytes(shard) / shard.sp_size
        if permutes_at_receiver(shard):
            row_bytes *= shard.experts.load_imbalance * gathered_tp_size(shard)
            token_bytes = self.received_bytes(shard) * gathered_tp_size(shard)
        cost, _ = self._get_costs(shard)
        return (_row_kernel(self.name, cost, row_bytes, token_bytes, is_backward=is_backward),)

    def sort_kernels(self, shard: ShardSpec, *, is_backward: bool) -> tuple[KernelWork, ...]:
        """Return the kernel that sorts or unsorts the received rows by local expert."""
        _, cost = self._get_costs(shard)
        if cost is None:
            return ()
        row_bytes = self.received_bytes(shard) * gathered_tp_size(shard)
        # Rows go to the experts in a forward dispatch and in a backward combine.
        if is_backward == (self.direction == "combine"):
            row_bytes *= dispatch_size_ratio(shard)
        return (_row_kernel(f"{self.name} permute", cost, row_bytes, 0.0, is_backward=is_backward),)

    def forward(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the kernels that gather or sum the rows, and sort them."""
        permute = self.permute_kernels(shard, is_backward=False)
        return permute + self.sort_kernels(shard, is_backward=False)

    def backward_input(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the backward kernels, which permute the token gradients the opposite way."""
        permute = self.permute_kernels(shard, is_backward=True)
        return permute + self.sort_kernels(shard, is_backward=True)

    def saved_bytes(self, shard: ShardSpec) -> float:
        """Return the bytes of routed tokens saved for backward; 0 with a fused kernel."""
        cost, _ = self._get_costs(shard)
        if shard.experts.gathers_tokens:  # it weights an fp32 copy of the rows of all TP ranks
            return (
                cost.saved_bytes * self.exchanged_bytes(shard) * shard.sp_size / shard.dtype_bytes
            )
        return cost.saved_bytes * self.exchanged_bytes(shard) / 2

    def received_bytes(self, shard: ShardSpec) -> float:
        """Return the bytes that the busiest GPU receives from its EP group, itself included."""
        experts = shard.experts
        own_bytes = self.token_bytes(shard) / shard.sp_size
        if experts.sends_all_tokens:
            return experts.ep_size * own_bytes
        if not experts.sends_unique_tokens:
            return experts.load_imbalance * self.exchanged_bytes(shard)
        # A node limit confines a token's experts to a part of the GPUs.
        max_gpus = experts.max_groups_per_token * experts.dispatch_group_size
        num_gpus = min(max_gpus or experts.ep_size, experts.ep_size)
        return own_bytes * self._count_copies(
            shard, experts.ep_size, num_gpus, experts.load_imbalance
        )

    def inter_node_bytes(self, shard: ShardSpec) -> float:
        """Return the bytes per GPU that the busiest node receives, with one copy of each token."""
        experts = shard.experts
        num_nodes = shard.experts.ep_size / shard.experts.dispatch_group_size
        imbalance = node_imbalance(
            experts.load_imbalance, self.num_experts, experts.ep_size, num_nodes
        )
        num_copies = self._count_copies(shard, num_nodes, num_nodes, imbalance)
        # The router picks the nodes with the best scores, so a token uses nearly all that it may.
        num_copies = min(num_copies, imbalance * (experts.max_groups_per_token or num_nodes))
        return num_copies * self.token_bytes(shard) / shard.sp_size

    def _count_copies(
        self, shard: ShardSpec, num_groups: float, num_allowed: float, imbalance: float
    ) -> float:
        """Return the GPUs or nodes that a token reaches, if it may choose from `num_allowed`."""
        experts_per_group = self.num_experts / num_groups
        if shard.experts.is_round_robin:
            # A token's run of experts starts at a multiple of the greatest common divisor.
            alignment = gcd(self.top_k, ceil(experts_per_group))
            return min(1 + (self.top_k - alignment) / experts_per_group, num_groups)
        return groups_reached(num_allowed * experts_per_group, self.top_k, num_allowed, imbalance)

    def exchanged_bytes(self, shard: ShardSpec) -> float:
        """Return the bytes of the rows of a GPU's own tokens, which an all-to-all sends."""
        elements = self.tokens * self.top_k * self.capacity_factor * self.features
        return shard.dtype_bytes * shard.samples * elements / shard.sp_size

    def routing_weight_bytes(self, shard: ShardSpec) -> float:
        """Return the bytes of the router's top-k weights for all tokens of a micro-batch.

        If TP shards the experts, the gradients of these weights are all-reduced.
        """
        elements = self.tokens * self.top_k * self.capacity_factor
        return shard.dtype_bytes * shard.samples * elements

    def token_bytes(self, shard: ShardSpec) -> float:
        """Return the bytes of a micro-batch's token activations before sequence sharding.

        If TP shards the experts, this is the size of the all-reduce of the combine's output and of
        the dispatch's gradient.
        """
        return shard.dtype_bytes * shard.samples * self.tokens * self.features


def _row_kernel(
    name: str, cost: ElementwiseCost, row_bytes: float, token_bytes: float, *, is_backward: bool
) -> KernelWork:
    elements = row_bytes / 2  # an `ElementwiseCost` is per 2-byte element
    bytes_per_element = cost.backward_bytes if is_backward else cost.forward_bytes
    return memory_kernel(
        f"{name} {'I' if is_backward else 'F'}",
        bytes_per_element * elements + token_bytes,
        launches=cost.launches[is_backward],
        passes=cost.passes(elements)[is_backward],
    )


def permutes_at_receiver(shard: ShardSpec) -> bool:
    """Return whether the dispatcher sends tokens, which the experts' GPU then copies into rows."""
    return shard.experts.sends_unique_tokens or shard.experts.sends_all_tokens


def gathered_tp_size(shard: ShardSpec) -> float:
    """Return the number of sequence-parallel ranks whose rows each shard of an expert gets.

    With DeepEP, torchtitan 0.2 does not split the gathered tokens again, so every TP rank
    dispatches all of them even to unsharded experts.
    """
    experts = shard.experts
    repeats_tokens = experts.gathers_tokens and experts.sends_unique_tokens
    return shard.sp_size if repeats_tokens or not experts.has_unsharded_experts else 1


def dispatch_size_ratio(shard: ShardSpec) -> float:
    """Return the size of an element on its way to the experts, relative to the compute dtype."""
    return (shard.experts.dispatch_dtype_bytes or shard.dtype_bytes) / shard.dtype_bytes
