"""The time and memory of a generator: one tensor-parallel copy of the model in vLLM or SGLang.

A decode iteration runs the model's layers on one token per sequence, with fused kernels at the
device's rates. It differs from a training forward pass in four operators: attention reads the KV
cache, only the chosen experts are read, recurrent states are read and written, and sampling
replaces the loss. The host then schedules the next iteration while the GPU waits.

Prefill is chunked into decode iterations, so it costs the marginal time of its tokens.

GEMMs read quantized weights as they are stored, except bitsandbytes' 4-bit formats, which are
dequantized first. With EP, the generators of a group all-gather their tokens before the experts,
reduce-scatter the results, and wait for the GPU with the busiest experts.

Limits: tokens choose experts independently, and the generators of an EP group have equal batches.
LoRA adapters are merged. There is no speculative decoding.

Source of the two latencies and of Ampere's attention rate: vLLM 0.14 on A100, H100 and GB200 in
ai-dynamo/aiconfigurator @095f58a5, `generation_attention_perf` (9 to 13 us) and
`custom_allreduce_perf` (4 to 7 us).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple

from rehearsal.models.attention_layers.compressed_attention import IndexerScores
from rehearsal.models.attention_layers.flash_attention import FlashAttention
from rehearsal.models.attention_layers.kv_cache import count_state_elements, list_cached_tokens
from rehearsal.models.attention_layers.state_space_scan import ChunkedScan
from rehearsal.models.experts.moe import ExpertLinear
from rehearsal.models.fine_tuning.quantization import BLOCKWISE_4_BIT, Dequantize, WeightFormat
from rehearsal.models.kernel_work import (
    KernelWork,
    ShardSpec,
    gemm_kernel,
    memory_kernel,
)
from rehearsal.models.model import Layer, Model
from rehearsal.models.operators import Elementwise, Linear, Operator, Split
from rehearsal.models.transformer_layers.transformer import build_transformer
from rehearsal.models.transformer_layers.transformer_shape import TransformerShape
from rehearsal.models.transformer_layers.vision_encoder import build_vision_layers
from rehearsal.simulator.lowering.stage_partition import count_operator_params
from rehearsal.simulator.planning.specs.expert_shard import estimate_router_imbalance
from rehearsal.simulator.primitives.workload import Message
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.profiles.slowdowns import slowdown_parameters
from rehearsal.simulator.timing.cost_model import CostModel
from rehearsal.units import Bytes, Ratio, Seconds, parse_quantity

_ATTENTION_LATENCY = parse_quantity("11 us", "s")  # with the split over keys and its reduction
_AMPERE_ATTENTION_EFFICIENCY: Ratio = 0.73  # of memory bandwidth; later GPUs stream the cache
_ATTENTION_LAUNCHES = 3  # the cache write, the split and the reduction
_CUSTOM_ALL_REDUCE_LATENCY = parse_quantity("5 us", "s")
_CUSTOM_ALL_REDUCE_LINKS = frozenset({"nvlink", "xgmi"})
# Per logit in fp32: cast (6), log-softmax (8), temperature (8), softmax (8), exponential noise (4),
# division (12) and argmax (4).
_SAMPLING_BYTES = 50.0
_SAMPLING_LAUNCHES = 7


class EngineSettings(NamedTuple):
    """How an inference engine shards, stores and batches.

    Fields:
        ep_size: The GPUs that hold one copy of the experts; 1 if TP shards them.
        dtype_bytes: Of activations, and of weights that are not quantized.
        chunk_tokens: The most tokens of an iteration.
    """

    tp_size: int
    ep_size: int
    dtype_bytes: Bytes
    cache_dtype_bytes: Bytes
    weight_format: WeightFormat
    chunk_tokens: int

    def find_quantization(self, layer: Layer, operator: Operator) -> Dequantize | None:
        """Return the stored form of an operator's weight, or None if it is not quantized."""
        if self.weight_format == "none" or layer.role != "block" or operator.name == "router":
            return None
        is_dense = isinstance(operator, Linear) and self.weight_format != "mxfp4"
        if is_dense or isinstance(operator, ExpertLinear):
            assert isinstance(operator, Linear | ExpertLinear)
            return Dequantize("dequantize", operator, self.weight_format)
        return None


class PerToken(NamedTuple):
    """A cost that grows with a sequence's context: for every token, and for those in the window."""

    every: float
    in_window: float


class IterationTime(NamedTuple):
    """The parts of one decode iteration that do not depend on the context lengths.

    Fields:
        device: Kernels and collectives.
        communication: The collectives' part of `device`.
    """

    device: Seconds
    communication: Seconds


@dataclass(frozen=True, slots=True, kw_only=True)
class GeneratorCosts:
    """What one GPU of a generator spends on an iteration, a token and a sequence.

    Fields:
        iterations: The time of decoding 1, 2, 4 and so on sequences.
        launch_time: Host time to launch an iteration's kernels; 0 with CUDA graphs.
        host_time, sequence_host_time: Host time between iterations: fixed, and per sequence.
        window: The attention window in tokens; 0 for none.
        attention_time: Per decoded token and token of its context.
        prefill_time: Per prefilled token, without attention.
        prefill_attention_time: Per prefilled token and token of its context.
        cache_bytes: Per cached token.
        state_bytes: Per sequence.
        encoder_time: For the images of one prompt.
    """

    iterations: tuple[IterationTime, ...]
    launch_time: Seconds
    host_time: Seconds
    sequence_host_time: Seconds
    window: int
    attention_time: PerToken
    prefill_time: Seconds
    prefill_attention_time: PerToken
    cache_bytes: PerToken
    state_bytes: Bytes
    encoder_time: Seconds = 0.0

    def time_iteration(self, num_sequences: int) -> IterationTime:
        """Interpolate the time of an iteration between the batch sizes that were estimated."""
        index = min(num_sequences.bit_length() - 1, len(self.iterations) - 2)
        low, high = self.iterations[index : index + 2]
        weight = num_sequences / 2**index - 1
        return IterationTime(*(a + weight * (b - a) for a, b in zip(low, high, strict=True)))

    def time_prefill(self, num_tokens: float) -> Seconds:
        """Return the time to compute the cache of a sequence's first `num_tokens` tokens."""
        in_window = min(num_tokens, self.window)
        every, windowed = self.prefill_attention_time
        attention = every * num_tokens**2 / 2 + windowed * in_window * (num_tokens - in_window / 2)
        return self.encoder_time + self.prefill_time * num_tokens + attention

    def sequence_bytes(self, num_tokens: float) -> Bytes:
        """Return the cache of one sequence with `num_tokens` tokens."""
        every, windowed = self.cache_bytes
        return self.state_bytes + every * num_tokens + windowed * min(num_tokens, self.window)


def get_parameter(profile: Profile, name: str) -> float:
    """Return a software parameter, such as `software.decode_host`: the profile's or the default."""
    return profile.parameters.get(name, slowdown_parameters()[name].value)


def build_generator_model(trained: Model) -> Model:
    """Build the model as an inference engine runs it, with one token per sample.

    A vision encoder is not among its layers, because it runs only once for each prompt.
    """
    shape = trained.shape
    assert shape is not None
    experts = shape.experts and replace(shape.experts, capacity_factor=1.0)
    fused_shape = replace(
        shape,
        sequence_length=1,
        kernels="engine",
        attention="flash",
        has_liger=False,
        loss_metrics=0,
        experts=experts,
    )
    return replace(build_transformer(trained.name, fused_shape), vision=trained.vision)


def _count_vision_layers(model: Model) -> Counter[Layer]:
    if model.shape is None or model.vision is None:
        return Counter()
    return Counter(build_vision_layers(model.shape, model.vision))


def count_weight_bytes(model: Model, engine: EngineSettings) -> Bytes:
    """Return the bytes of the weights on one GPU of a generator."""
    num_sharing = max(engine.ep_size / engine.tp_size, 1)
    total = 0.0
    for layer, count in (model.layer_counts + _count_vision_layers(model)).items():
        for operator in (*layer.operators, *layer.frozen_operators):
            quantization = engine.find_quantization(layer, operator)
            size = quantization.stored_bytes if quantization else engine.dtype_bytes
            total += count * size * count_operator_params(operator, engine.tp_size, num_sharing)
    return total


def count_cache_bytes(shape: TransformerShape, engine: EngineSettings, num_tokens: int) -> Bytes:
    """Return the KV cache and the recurrent states of one sequence on one GPU."""
    num_elements = sum(
        kind.stored * min(num_tokens, kind.window or num_tokens)
        for kind in list_cached_tokens(shape, engine.tp_size)
    )
    state_bytes = engine.dtype_bytes * count_state_elements(shape, engine.tp_size)
    return engine.cache_dtype_bytes * num_elements + state_bytes


def estimate_generator_costs(
    model: Model,
    cost_model: CostModel,
    engine: EngineSettings,
    *,
    max_sequences: int,
    has_cuda_graph: bool,
) -> GeneratorCosts:
    """Estimate the costs of `build_generator_model`'s result."""
    assert model.shape is not None
    profile = cost_model.profile
    tp_size = engine.tp_size
    state_bytes = count_cache_bytes(model.shape, engine, 0)
    slowdown = get_parameter(profile, "software.rl_generation")
    timer = _IterationTimer(model, cost_model, engine, state_bytes, slowdown)

    # Attention and the KV cache cost an amount per cached token, for each kind of layer.
    tokens = list_cached_tokens(model.shape, tp_size)
    flop_rate = profile.attention_efficiency * cost_model.peak_flops
    scale = slowdown * profile.in_step * profile.components.attention

    def sum_by_window(costs: list[float]) -> PerToken:
        in_window = sum(cost for cost, kind in zip(costs, tokens, strict=True) if kind.window)
        return PerToken(sum(costs) - in_window, in_window)

    # Prefill is bound by its FLOP. Decoding reads the whole cache, and takes the longer of the two.
    flop_times = [scale * kind.flop / flop_rate for kind in tokens]
    device = cost_model.cluster.device
    bandwidth = cost_model.device_rates.bandwidth
    if device.architecture == "ampere":
        bandwidth = min(bandwidth, _AMPERE_ATTENTION_EFFICIENCY * device.memory_bandwidth)
    read_times = [scale * engine.cache_dtype_bytes * kind.read / bandwidth for kind in tokens]

    # The rest of an iteration is timed for powers of two, between which it is interpolated.
    batch_sizes = [2**power for power in range(max_sequences.bit_length() + 1)]
    host_scale = profile.components.host
    return GeneratorCosts(
        iterations=tuple(map(timer.time_decode, batch_sizes)),
        launch_time=0.0 if has_cuda_graph else slowdown * host_scale * timer.time_launches(),
        host_time=host_scale * get_parameter(profile, "software.decode_host"),
        sequence_host_time=host_scale * get_parameter(profile, "software.sequence_host"),
        window=max((kind.window for kind in tokens), default=0),
        attention_time=sum_by_window(list(map(max, flop_times, read_times))),
        prefill_time=timer.time_prefill_token(),
        prefill_attention_time=sum_by_window(flop_times),
        cache_bytes=sum_by_window([engine.cache_dtype_bytes * kind.stored for kind in tokens]),
        state_bytes=state_bytes,
        encoder_time=timer.time_encoder(),
    )


@dataclass(frozen=True, slots=True)
class _IterationTimer:
    """Times the kernels and collectives of a generator's layers."""

    model: Model
    cost_model: CostModel
    engine: EngineSettings
    state_bytes: Bytes
    slowdown: Ratio

    def time_decode(self, num_sequences: int) -> IterationTime:
        """Return the time of an iteration, without the reads of the KV cache."""
        device = 2 * num_sequences * self.state_bytes / self.cost_model.copy_bandwidth
        communication = 0.0
        for layer, count in self.model.layer_counts.items():
            time = self._time_layer(layer, num_sequences)
            device += count * time.device
            communication += count * time.communication
        return IterationTime(self.slowdown * device, self.slowdown * communication)

    def time_prefill_token(self) -> Seconds:
        """Return the blocks' time per token of a full chunk. Only the last token needs logits."""
        chunk_time = sum(
            count * self._time_layer(layer, self.engine.chunk_tokens).device
            for layer, count in self.model.layer_counts.items()
            if layer.role == "block"
        )
        return self.slowdown * chunk_time / self.engine.chunk_tokens

    def time_encoder(self) -> Seconds:
        """Return the time of the vision encoder's kernels for one prompt, without collectives."""
        engine = self.engine
        shard = ShardSpec(samples=1, tp_size=engine.tp_size, dtype_bytes=engine.dtype_bytes)
        return self.slowdown * sum(
            count * self.cost_model.kernel_time(kernel)
            for layer, count in _count_vision_layers(self.model).items()
            if layer.has_forward
            for operator in layer.operators
            for kernel in operator.forward(shard)
        )

    def time_launches(self) -> Seconds:
        """Return the host time to launch an iteration's kernels and collectives one by one."""
        profile = self.cost_model.profile
        time = 0.0
        for layer, count in self.model.layer_counts.items():
            launches = sum(kernel.launches for kernel in self._iter_kernels(layer, 1))
            launches += _ATTENTION_LAUNCHES * _count_attentions(layer)
            num_messages = len(self._list_messages(layer, 1))
            time += count * (launches * profile.host_forward + num_messages * profile.host_message)
        return time

    def _time_layer(self, layer: Layer, num_tokens: int) -> IterationTime:
        compute = sum(map(self.cost_model.kernel_time, self._iter_kernels(layer, num_tokens)))
        compute += _ATTENTION_LATENCY * _count_attentions(layer)
        communication = sum(map(self._time_message, self._list_messages(layer, num_tokens)))
        return IterationTime(compute + communication, communication)

    def _iter_kernels(self, layer: Layer, num_tokens: int) -> Iterator[KernelWork]:
        tp_size = self.cost_model.dims.tensor
        shard = ShardSpec(samples=num_tokens, tp_size=tp_size, dtype_bytes=self.engine.dtype_bytes)
        for operator in layer.operators:
            if isinstance(operator, ExpertLinear):
                gemm = self._build_experts_kernel(operator, shard)
                yield from self._quantize(gemm, self.engine.find_quantization(layer, operator))
            elif isinstance(operator, Elementwise) and operator.kind == "loss":
                num_bytes = _SAMPLING_BYTES * num_tokens * self._shape.vocabulary
                yield memory_kernel("sampling", num_bytes, launches=_SAMPLING_LAUNCHES)
            elif isinstance(operator, ChunkedScan):  # `time_decode` adds the state's bytes
                yield memory_kernel("state update", 0.0)
            elif not _reads_cache(operator):
                for kernel in operator.forward(shard):
                    yield from self._quantize(
                        kernel, self.engine.find_quantization(layer, operator)
                    )

    def _build_experts_kernel(self, experts: ExpertLinear, shard: ShardSpec) -> KernelWork:
        """Return the GEMM of the experts that B tokens choose: E · (1 - (1 - k / E)^B) of them."""
        ep_size = self.engine.ep_size
        if ep_size > 1:  # a GPU has whole experts, and the tokens of all generators of its group
            num_tokens = shard.samples * self.cost_model.dims.expert
            num_tokens *= estimate_router_imbalance(self.model, ep_size)
            shard = replace(shard, samples=num_tokens, tp_size=1)
        unchosen_fraction = (1 - experts.top_k / experts.num_experts) ** shard.samples
        num_chosen = experts.num_experts * (1 - unchosen_fraction)
        (all_experts,) = experts.forward(shard)
        return gemm_kernel(
            all_experts.name,
            rows=shard.samples * experts.top_k / num_chosen,
            columns=all_experts.columns,
            inner=all_experts.inner,
            batch=max(num_chosen / ep_size, 1),
            dtype_bytes=shard.dtype_bytes,
        )

    def _quantize(self, kernel: KernelWork, weight: Dequantize | None) -> Iterator[KernelWork]:
        """Yield the kernels that replace a GEMM if its weight is quantized."""
        num_weights = kernel.batch * kernel.inner * kernel.columns
        size = self.engine.dtype_bytes
        if weight is None or not num_weights:
            yield kernel
        elif weight.format in BLOCKWISE_4_BIT:
            yield memory_kernel(weight.name, (weight.stored_bytes + size) * num_weights)
            yield kernel
        else:
            is_fp8 = weight.format == "fp8" and self.cost_model.low_precision_peak_flops > 0
            if is_fp8:
                yield memory_kernel("cast", (size + 1) * kernel.batch * kernel.rows * kernel.inner)
            num_bytes = kernel.bytes_accessed - (size - weight.stored_bytes) * num_weights
            yield replace(kernel, bytes_accessed=num_bytes, is_low_precision=is_fp8)

    def _list_messages(self, layer: Layer, num_tokens: int) -> list[Message]:
        messages = self._list_tp_messages(layer, num_tokens)
        num_sharing = self.cost_model.dims.expert
        if num_sharing > 1 and layer.expert_parameters:
            num_bytes = self.engine.dtype_bytes * num_sharing * num_tokens * self._shape.hidden
            messages.append(Message("dispatch", "all-gather", "expert", num_bytes))
            messages.append(Message("combine", "reduce-scatter", "expert", num_bytes))
        return messages

    def _list_tp_messages(self, layer: Layer, num_tokens: int) -> list[Message]:
        """Return a layer's TP collectives: an all-reduce per sublayer, or the logits' gather."""
        shape = self._shape
        if self.cost_model.dims.tensor == 1:
            return []
        if layer.role == "head":
            logit_bytes = self.engine.dtype_bytes * num_tokens * shape.vocabulary
            return [Message("logits", "all-gather", "tensor", logit_bytes)]
        hidden_bytes = self.engine.dtype_bytes * num_tokens * shape.hidden
        # Shared experts are added to the routed ones before their all-reduce.
        num_reductions = sum(
            operator.split in {Split.ROW, Split.VOCABULARY}
            and not operator.name.startswith("shared")
            for operator in layer.operators
        )
        return [Message("hidden states", "all-reduce", "tensor", hidden_bytes)] * num_reductions

    def _time_message(self, message: Message) -> Seconds:
        """Return NCCL's time, or that of the engine's own all-reduce kernel if it is faster."""
        cost_model = self.cost_model
        time = cost_model.message_time(message)
        group = cost_model.comm_group(message)
        is_direct = cost_model.cluster.fabric.kind in _CUSTOM_ALL_REDUCE_LINKS
        if message.pattern != "all-reduce" or group.num_nodes > 1 or not is_direct:
            return time
        sent_bytes = 2 * (1 - 1 / group.num_ranks) * message.num_bytes
        return min(time, _CUSTOM_ALL_REDUCE_LATENCY + sent_bytes / group.bandwidth)

    @property
    def _shape(self) -> TransformerShape:
        assert self.model.shape is not None
        return self.model.shape


def _reads_cache(operator: Operator) -> bool:
    return isinstance(operator, FlashAttention | IndexerScores)


def _count_attentions(layer: Layer) -> int:
    return sum(map(_reads_cache, layer.operators))
