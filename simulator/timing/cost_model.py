"""The cost model, which estimates the time of kernels and messages on a cluster.

A `CostModel` holds a training plan's cluster and calibration profile. It times each kernel and
message, and combines these times into the timing of a sequence.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import pairwise
from typing import ClassVar, NamedTuple

from rehearsal.models.kernel_work import KernelWork
from rehearsal.simulator.algorithms.collectives.algorithm_choice import (
    FASTEST_ALGORITHM,
    LIBRARY_FASTEST_ALGORITHM,
    NCCL_ALL_REDUCES,
    UNNAMED_ALGORITHMS,
    fixed_algorithm,
    is_gradient_all_reduce,
)
from rehearsal.simulator.algorithms.collectives.options import CollectiveOptions
from rehearsal.simulator.formulas.point_to_point import exchange_time, transfer_time
from rehearsal.simulator.formulas.scalar_or_array import maximum, minimum
from rehearsal.simulator.lowering.layers.layer_passes import LayerPasses
from rehearsal.simulator.planning.network.sites import Sites
from rehearsal.simulator.primitives.mesh import ParallelDims
from rehearsal.simulator.primitives.workload import (
    LAYER_AXES,
    SERVER_PATTERNS,
    SMALL_MESSAGE_AXES,
    Axis,
    HostTask,
    KernelSequence,
    Message,
    OverlappedMessage,
    Pattern,
    Phase,
    Repeat,
    SequenceItem,
    Transfer,
)
from rehearsal.simulator.profiles.measured_kernels import KernelTable
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.timing.algorithm_selection import (
    select_algorithm,
    select_algorithm_on_topology,
    selected_algorithm_time,
)
from rehearsal.simulator.timing.cache import (
    IdentityKey,
    TimingCache,
    get_group_cache,
    get_kernel_cache,
)
from rehearsal.simulator.timing.collective_estimates import (
    AllowedAlgorithms,
    CollectiveEstimate,
    default_algorithm,
    sends_rounds_over_gloo,
    uses_gloo,
)
from rehearsal.simulator.timing.connection_and_host_limits import (
    channel_bandwidth,
    connection_bandwidth,
    node_bandwidth,
)
from rehearsal.simulator.timing.effective_link_rates import nic_bandwidth
from rehearsal.simulator.timing.group_placement import (
    CommGroup,
    GroupPlacement,
    build_all_to_all_group,
    build_comm_group,
    compute_placement,
    group_ranks_per_node,
)
from rehearsal.simulator.timing.host_rates import estimate_host_rates
from rehearsal.simulator.timing.kernel_classes import classify_kernel
from rehearsal.simulator.timing.kernel_interpolation import (
    interpolate_kernel_time,
    interpolate_slowdown,
)
from rehearsal.simulator.timing.kernel_times.analytical import analytical_kernel_time
from rehearsal.simulator.timing.kernel_times.device_rates import DeviceRates
from rehearsal.simulator.timing.library_host import library_host_time
from rehearsal.simulator.timing.moe_host import (
    expert_gemm_timing,
    host_launch_time,
    routing_timing,
)
from rehearsal.simulator.timing.nccl.topology import nccl_generation
from rehearsal.simulator.timing.op_timing import (
    OpTiming,
    concat_timings,
    kernel_timing,
    make_blocking,
    message_timing,
)
from rehearsal.simulator.timing.server_exchange import ServerExchange
from rehearsal.simulator.timing.site_links import (
    can_sum_within_sites,
    count_spanned_sites,
    site_transfer_time,
)
from rehearsal.topologies.hardware import RDMA_KINDS, Cluster
from rehearsal.units import Bytes, BytesPerSecond, FlopPerSecond, Ratio, Seconds

_SHARDED_PATTERNS = frozenset({"all-gather", "reduce-scatter"})
_BARE_LAUNCH_SHARE: Ratio = 0.5
"""The host time of an operator outside modules and autograd, relative to one of a layer. With
CUDA's launch added, the mock GPU gives 0.4 to 0.7 for the PowerSGD hook and the sign codecs."""


class PeakTraffic(NamedTuple):
    """The most bytes that any one device, and any one node, sends or receives."""

    device_bytes: Bytes
    node_bytes: Bytes


def compute_peak_traffic(sends: Iterable[Transfer], gpus_per_node: int) -> PeakTraffic:
    """Return the most bytes that any one device, and any one node, sends or receives.

    Limits: a group's ranks fill nodes in order, from the first device of a node. Groups that share
    a node or start within one are timed like the first group.
    """
    bytes_by_device: dict[tuple[str, int], Bytes] = defaultdict(float)
    bytes_by_node: dict[tuple[str, int], Bytes] = defaultdict(float)
    for source, destination, size in sends:
        bytes_by_device["out", source] += size
        bytes_by_device["in", destination] += size
        if source // gpus_per_node != destination // gpus_per_node:
            bytes_by_node["out", source // gpus_per_node] += size
            bytes_by_node["in", destination // gpus_per_node] += size
    peak_bytes = (max(loads.values(), default=0.0) for loads in (bytes_by_device, bytes_by_node))
    return PeakTraffic(*peak_bytes)


@dataclass(frozen=True, slots=True)
class CostModel:
    """Converts FLOP and bytes into seconds for one plan.

    Fields:
        peak_flops: Dense peak of the plan's dtype.
        dp_algorithm: Algorithm of the data-parallel all-reduce, as `resolve_algorithm` gives it.
        low_precision_peak_flops: Dense peak of GEMMs with quantized inputs, such as FP8.
        kernel_table: Kernels measured in the plan's dtype, if the profile has any.
        measured_scale: Factor that scales kernel times to a measured step time.
        unmeasured_launch_time: With a measured step, the host time of a kernel that it lacks.
        straggler_factor: Kernel time on the slowest device relative to the mean.
        slowdown: A slow node's factor on its kernels and its host, but not on messages.
        stage_time_scale: Factor on `[stage_times]`, for another GPU type than the measured one.
        sites: None if the cluster is at one site.
        routed_times: Times of messages on a topology, which replace their closed forms.
        runs_library: Whether the collectives are the library's, and not the user's own sends.
        time_scale: The product of the factors on all kernel times.
        is_sampled: Whether its message times include the plan's graph, so that none is routed.
    """

    is_sampled: ClassVar[bool] = False
    cluster: Cluster
    profile: Profile
    peak_flops: FlopPerSecond
    dims: ParallelDims
    dp_algorithm: str
    low_precision_peak_flops: FlopPerSecond = 0.0
    servers: ServerExchange | None = None
    kernel_table: KernelTable | None = None
    measured_scale: Ratio = 1.0
    unmeasured_launch_time: Seconds = 0.0
    straggler_factor: Ratio = 1.0
    slowdown: Ratio = 1.0
    stage_time_scale: Ratio = 1.0
    sites: Sites | None = None
    routed_times: Mapping[Message, Seconds] | None = None
    runs_library: bool = False
    _sequence_cache: dict[tuple[int, Phase], tuple[tuple[SequenceItem, ...], OpTiming]] = field(
        default_factory=dict, init=False, repr=False, compare=False
    )
    _item_cache: TimingCache = field(
        default_factory=TimingCache, init=False, repr=False, compare=False
    )
    _kernel_cache: TimingCache = field(init=False, repr=False, compare=False)
    _group_cache: dict[GroupPlacement, CommGroup] = field(init=False, repr=False, compare=False)
    time_scale: Ratio = field(init=False, repr=False, compare=False)
    _collective_times: dict[tuple[object, ...], Seconds] = field(
        default_factory=dict, init=False, repr=False, compare=False
    )
    _groups: dict[tuple[Axis, tuple[int, int], Pattern, range | None], CommGroup] = field(
        default_factory=dict, init=False, repr=False, compare=False
    )
    _site_counts: dict[tuple[Axis, tuple[int, int]], int] = field(
        default_factory=dict, init=False, repr=False, compare=False
    )
    device_rates: DeviceRates = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        """Look up the device's achieved rates, its kernel time scale and the timing cache."""
        cluster = self.cluster
        profile = self.profile
        time_scale = self.measured_scale * profile.in_step * self.straggler_factor
        if cluster.num_devices > 1:
            time_scale = time_scale * profile.crowding
        peak_flops_pair = (self.peak_flops, self.low_precision_peak_flops)
        device_rates, kernel_cache = get_kernel_cache(
            cluster.device, profile, peak_flops_pair, self.kernel_table, time_scale
        )
        if self.slowdown != 1:
            kernel_cache = TimingCache()
        group_cache = get_group_cache(IdentityKey(cluster), IdentityKey(profile))
        # The dataclass is frozen, so derived fields need `object.__setattr__`.
        object.__setattr__(self, "device_rates", device_rates)
        object.__setattr__(self, "time_scale", time_scale)
        object.__setattr__(self, "_kernel_cache", kernel_cache)
        object.__setattr__(self, "_group_cache", group_cache)

    def with_links(
        self, cluster: Cluster, profile: Profile, servers: ServerExchange | None
    ) -> CostModel:
        """Return the model on hardware with other links, and keep its kernel times."""
        model = replace(self, cluster=cluster, profile=profile, servers=servers)
        object.__setattr__(model, "_kernel_cache", self._kernel_cache)
        return model

    def with_kernels(self, profile: Profile) -> CostModel:
        """Return the model with a profile that has the same links, and keep its message times."""
        model = replace(self, profile=profile)
        object.__setattr__(model, "_collective_times", self._collective_times)
        object.__setattr__(model, "_groups", self._groups)
        return model

    def sequence_timing(self, sequence: KernelSequence) -> OpTiming:
        """Return the timing of a kernel sequence on one rank."""
        return self._cached_timing(sequence.items, sequence.phase)

    def items_timing(self, items: Iterable[SequenceItem], phase: Phase) -> OpTiming:
        """Return the combined timing of consecutive kernels and messages, caching each."""
        timings = []
        for item in items:
            # Kernel timings do not depend on the mesh, so other layouts share their cache.
            cache = self._kernel_cache if isinstance(item, KernelWork) else self._item_cache
            cache_key = (id(item), phase)
            cached = cache.get(cache_key)
            # In a copied cost model, the same id may belong to another object.
            if cached is None or cached[0] is not item:
                cached = cache[cache_key] = (item, self.item_timing(item, phase))
            timings.append(cached[1])
        return timings[0] if len(timings) == 1 else concat_timings(timings)

    def layer_time(self, passes: LayerPasses) -> Seconds:
        """Return the device time of a layer's forward and backward pass."""
        forward_time = self.items_timing(passes.forward, "forward").device_time
        return forward_time + self.items_timing(passes.backward, "backward").device_time

    def item_timing(self, item: SequenceItem, phase: Phase) -> OpTiming:
        """Return the timing of one kernel, message, host task or repeated group of them."""
        if isinstance(item, KernelWork):
            time = self.kernel_time(item, phase)
            if item.is_graphed:
                timing = kernel_timing(time, 0.0)
            elif item.expert_direction:
                timing = expert_gemm_timing(item, time, phase, self.profile)
            else:
                host_time = self.profile.components.host * self.kernel_host_time(item, phase)
                timing = kernel_timing(time, host_time)
            if self.slowdown != 1:
                timing = timing.slowed_by(self.slowdown)
            return make_blocking(timing) if self.profile.is_blocking else timing
        if isinstance(item, Message):
            flight_time = self.flight_time(item) if item.is_async_send else 0.0
            return self.time_message(item, self.message_time(item), phase, flight_time)
        if isinstance(item, Repeat):
            return self._cached_timing(item.items, item.phase or phase).repeat(item.count)
        if isinstance(item, OverlappedMessage):
            compute_timing = self.items_timing(item.kernels, phase)
            return self.time_overlap(self.item_timing(item.message, phase), compute_timing)
        if isinstance(item, HostTask):
            return self._host_task_timing(item, phase)
        return kernel_timing(self.slowdown * self.stage_time_scale * item.time, 0.0)

    def flight_time(self, send: Message) -> Seconds:
        """Return the part of a send's time in which it has left, but not yet arrived."""
        time = self.comm_group(send).flight_time
        if self.sites and self.count_sites(send) > 1:
            time = time + self.sites.latency
        return time

    def time_message(
        self, message: Message, time: Seconds, phase: Phase, flight_time: Seconds = 0.0
    ) -> OpTiming:
        """Return the timing of a message that takes `time`, with the host's part in it."""
        host_time = self.slowdown * self.profile.components.host * self.message_host_time(message)
        device_time = time
        timing = message_timing(time, host_time)
        if flight_time:
            device_time = maximum(time - flight_time, 0.0)
            timing = replace(message_timing(device_time, host_time), flight_time=time - device_time)
        if not self.profile.is_blocking:
            return timing
        if phase != "message" or (message.needs_stream and self.cluster.device.is_cpu):
            return make_blocking(timing)
        # On a CPU, the core time that a message takes delays Python as it does kernels.
        slowdown = self.profile.overlap_slowdown if self.cluster.device.is_cpu else 0.0
        return replace(timing, host_time=host_time + device_time * slowdown / (1 + slowdown))

    def time_overlap(self, message: OpTiming, kernels: OpTiming) -> OpTiming:
        """Return the timing of a message and of the kernels that are meant to overlap it."""
        if self.profile.is_blocking:  # the kernels are launched only after the message ends
            return message.followed_by(kernels)
        return message.overlapped_with(kernels, self.profile.overlap_slowdown)

    def _host_task_timing(self, task: HostTask, phase: Phase) -> OpTiming:
        profile = self.profile
        if task.kind in {"update", "copy"}:
            return kernel_timing(self._offload_time(task, phase), 0.0)
        if task.kind == "routing":
            timing = routing_timing(task, phase, profile)
            return timing if self.slowdown == 1 else timing.slowed_by(self.slowdown)
        if task.kind == "library":
            time = library_host_time(task, phase, profile)
        else:
            time = profile.host_pass if task.kind == "pass" else profile.host_step
            time += task.walk_cost * profile.host_forward
        time = self.slowdown * profile.components.host * time
        return OpTiming(0.0, time, time, 0.0, 0.0)

    def _offload_time(self, task: HostTask, phase: Phase) -> Seconds:
        """Return how long a GPU waits for the CPU optimizer or offload copies."""
        rates = estimate_host_rates(self.cluster, self.profile)
        if task.kind == "update":
            copy_time = (task.d2h_bytes + task.h2d_bytes) / rates.copy_bandwidth
            return self.slowdown * (
                copy_time + task.host_bytes_accessed / rates.optimizer_bandwidth
            )
        copy_time = self.slowdown * max(task.d2h_bytes, task.h2d_bytes) / rates.copy_bandwidth
        return max(copy_time - self._cached_timing(task.overlapped, phase).end_if_idle, 0.0)

    def _cached_timing(self, items: tuple[SequenceItem, ...], phase: Phase) -> OpTiming:
        """Return the cached timing of a recurring kernel sequence, such as a model block.

        The cache is keyed by id. Each entry also holds its items for comparison, because the ids in
        a copied or unpickled cost model belong to other objects.
        """
        cache_key = (id(items), phase)
        cached = self._sequence_cache.get(cache_key)
        if cached is None or cached[0] is not items:
            cached = self._sequence_cache[cache_key] = (items, self.items_timing(items, phase))
        return cached[1]

    def kernel_time(self, kernel: KernelWork, phase: Phase = "forward") -> Seconds:
        """Return the device time of a kernel with all its launches, without `slowdown`."""
        time = _kernel_slowdown(kernel, self.profile) * self.unscaled_kernel_time(kernel)
        if kernel.expert_direction:
            time = self.profile.expert_load * time + kernel.batch * self.profile.expert_time
        if kernel.is_compression:
            time = time / self.measured_scale
        site_slowdown: Ratio = getattr(self.profile.components, classify_kernel(kernel, phase))
        return self.time_scale * site_slowdown * time

    @property
    def copy_bandwidth(self) -> BytesPerSecond:
        """The bandwidth that large element-wise kernels achieve in a training step."""
        slowdown = self.profile.in_step * self.profile.elementwise_slowdown
        return self.device_rates.bandwidth / slowdown

    def unscaled_kernel_time(self, kernel: KernelWork) -> Seconds:
        """Return the measured or else analytical time of a kernel, before slowdowns."""
        if (table := self.kernel_table) is not None:
            if table.slowdowns and self.profile.is_layered:
                slowdown = interpolate_slowdown(kernel, table)
                return slowdown * analytical_kernel_time(kernel, self.device_rates)
            # The benchmark's feature maps are channels-first, and other kernels run on the others.
            is_over_maps = kernel.conv_shape is not None or kernel.kind == "maps"
            is_untimed = table.slowdowns and is_over_maps and self.device_rates.is_channels_last
            time = None if is_untimed else interpolate_kernel_time(kernel, table)
            if time is not None:
                return time
        return analytical_kernel_time(kernel, self.device_rates)

    def kernel_host_time(self, kernel: KernelWork, phase: Phase) -> Seconds:
        """Return the host time to dispatch a kernel in eager mode."""
        profile = self.profile
        per_launch = host_launch_time(phase, profile)
        if kernel.is_compression:
            per_launch = _BARE_LAUNCH_SHARE * (per_launch + self.unmeasured_launch_time)
        elif kernel.conv_shape or kernel.kind == "maps":
            per_launch *= profile.maps_host
        elif kernel.kind == "matrix" and kernel.batch == 1:
            per_launch = per_launch + profile.host_gemm
            if kernel.is_low_precision:
                per_launch = per_launch + profile.host_narrow_gemm
        return kernel.launches * per_launch

    def message_host_time(self, message: Message) -> Seconds:
        """Return the host time to launch a message; 0 for a group of one rank."""
        if (
            message.time is not None
            or message.is_graphed
            or self.comm_group(message).num_ranks <= 1
        ):
            return 0.0
        time = self.profile.host_message
        if message.axis in LAYER_AXES:
            time = time + self.profile.host_collective
        elif message.axis == "shard" and message.pattern in _SHARDED_PATTERNS:
            time = time + self.profile.host_sharded
        return time

    def message_time(self, message: Message) -> Seconds:
        """Return the time of a message on idle links; 0 for a group of one rank."""
        if message.time is not None:
            return message.time
        if self.routed_times and message in self.routed_times:
            return self.routed_times[message]
        if message.pattern in SERVER_PATTERNS:
            return self._parameter_server_time(message)
        group = self.comm_group(message)
        if group.num_ranks <= 1:
            return 0.0
        time = self._single_site_time(message, group)
        if message.axis == "expert":
            time = self.profile.expert_load * time
        if self.sites is None or (num_sites := self.count_sites(message)) == 1:
            return time
        return self._multi_site_time(message, num_sites, time)

    def _multi_site_time(self, message: Message, num_sites: int, time: Seconds) -> Seconds:
        """Return the time across sites of a message that would take `time` at one site."""
        assert self.sites is not None
        group = self.comm_group(message)
        is_collective = message.pattern not in {"send", "neighbour-exchange"}
        algorithm = self.collective_estimate(message).algorithm if is_collective else ""

        # On a long link, the window of each connection limits the rate between two ranks.
        link = self.cluster.network
        latency = self.sites.latency
        num_nics = max(group.nics.num_nics if group.nics else 1, 1)
        if is_collective:
            peer_rate = channel_bandwidth(link, self.profile, num_nics, latency)
        else:
            peer_rate = num_nics * connection_bandwidth(link, self.profile, latency)
        site_time = partial(
            site_transfer_time,
            message,
            self.sites,
            self.dims,
            num_ranks=group.num_ranks,
            num_sites=num_sites,
            peer_rate=peer_rate,
        )
        if not is_collective:
            return maximum(time + latency, site_time(algorithm=algorithm))

        # A flat ring or tree streams through both kinds of link at once, so the slower one decides.
        site_time = partial(site_time, has_ring_slots=self.has_ring_slots)
        pipelined_time = maximum(time, site_time(algorithm=algorithm))

        # `auto` may find a faster algorithm. Summing within each site first takes the two in turn.
        site_sizes = (end - start for start, end in pairwise([0, *self.sites.block_ends]))
        is_fastest = self.dp_algorithm == FASTEST_ALGORITHM
        if is_fastest and can_sum_within_sites(message.pattern, site_sizes):
            return minimum(pipelined_time, time + site_time(algorithm="hierarchical"))
        if message.pattern == "all-reduce" and self.dp_algorithm == LIBRARY_FASTEST_ALGORITHM:
            for name in self.library_all_reduces:
                pipelined_time = minimum(pipelined_time, maximum(time, site_time(algorithm=name)))
        return pipelined_time

    @property
    def has_ring_slots(self) -> bool:
        """Whether a ring takes at least the latency of its longest hop for every step.

        A step fills four of the eight slots of NCCL's buffer, whatever their size. RDMA frees a
        slot after a round trip, whereas TCP frees it once its bytes are in the socket.

        Limits: the LL protocols of small messages fill only one slot, so they wait less.

        Source: NVIDIA/nccl v2.30.7, src/include/collectives.h and src/transport/net.cc.
        """
        return self.runs_library and self.cluster.network.kind in RDMA_KINDS

    @property
    def library_all_reduces(self) -> tuple[str, ...]:
        """The all-reduces that the library can be told to run instead of its own choice."""
        return () if nccl_generation(self.cluster) is None else (*NCCL_ALL_REDUCES,)

    def count_sites(self, message: Message) -> int:
        """Return the number of sites that a message's process group spans."""
        if self.sites is None:
            return 1
        cache_key = (message.axis, message.pair)
        if cache_key not in self._site_counts:
            self._site_counts[cache_key] = count_spanned_sites(self.sites, self.dims, *cache_key)
        return self._site_counts[cache_key]

    def _single_site_time(self, message: Message, group: CommGroup) -> Seconds:
        if message.sends:
            return self._neighbour_exchange_time(message, group)
        if message.pattern in {"send", "neighbour-exchange"}:
            return transfer_time(message.num_bytes, group.p2p_latency, _p2p_bandwidth(group))
        # Every block repeats its collectives.
        cache_key = (message.pattern, message.axis, message.num_bytes, message.pair)
        if cache_key not in self._collective_times:
            self._collective_times[cache_key] = self._collective_time(message, group)
        return self._collective_times[cache_key]

    def _collective_time(self, message: Message, group: CommGroup) -> Seconds:
        message = self._as_executed(message)
        allowed = self.allowed_algorithms(message)
        time = selected_algorithm_time(message.pattern, message.num_bytes, group, allowed)  # type: ignore[arg-type]  # never a send
        if message.pattern in _SHARDED_PATTERNS and self.profile.part_copy:
            time = time + group.num_ranks * self.profile.part_copy
        return time

    def _as_executed(self, message: Message) -> Message:
        """Return the collective that actually runs: gloo's reduce-scatter all-reduces.

        Source: pytorch/pytorch, torch/csrc/distributed/c10d/ProcessGroupGloo.cpp,
            `reduce_scatter_tensor_coalesced`.
        """
        if message.pattern != "reduce-scatter" or not uses_gloo(self.cluster):
            return message
        protocols = self.comm_group(message).protocol_params
        is_measured = any(message.pattern in params.fit.algorithms for params in protocols)
        is_kept = is_measured or sends_rounds_over_gloo(self.cluster, self.profile)
        return message if is_kept else replace(message, pattern="all-reduce")

    def _parameter_server_time(self, message: Message) -> Seconds:
        assert self.servers is not None
        cache_key = (message.pattern, message.axis, message.num_bytes, message.pair)
        if cache_key not in self._collective_times:
            time = self.servers.time(message.pattern, message.num_bytes, message.pair[0])
            self._collective_times[cache_key] = time
        return self._collective_times[cache_key]

    def _neighbour_exchange_time(self, message: Message, group: CommGroup) -> Seconds:
        cluster = self.cluster
        profile = self.profile
        traffic = compute_peak_traffic(message.sends, cluster.gpus_per_node)
        return exchange_time(
            traffic.device_bytes,
            traffic.node_bytes,
            group.p2p_latency,
            intra_node_bandwidth=nic_bandwidth(cluster.fabric, profile),
            inter_node_bandwidth=node_bandwidth(cluster, profile),
        )

    def allowed_algorithms(self, message: Message) -> AllowedAlgorithms:
        """Return the algorithms and protocols that a collective may use."""
        if message.pattern == "all-reduce" and self.profile.forced_all_reduce:
            return AllowedAlgorithms(self.profile.forced_all_reduce)
        algorithm = fixed_algorithm(message, self.dp_algorithm)
        offered_algorithms = self.profile.algorithms
        is_native_all_reduce = message.pattern == "all-reduce" and not self.cluster.backend
        if algorithm is None and is_native_all_reduce and not offered_algorithms:
            # TP all-reduces on V100 are slower than NCCL expects (dlperf-gpt-v100).
            return AllowedAlgorithms("ring")
        if algorithm is None:
            default_name = default_algorithm(message.pattern, self.cluster, self.profile)  # type: ignore[arg-type]  # never a send
            return AllowedAlgorithms(default_name, offered=offered_algorithms)
        if message.axis in SMALL_MESSAGE_AXES and self._has_selection_model:
            return AllowedAlgorithms(offered=offered_algorithms)
        if not is_gradient_all_reduce(message):
            return AllowedAlgorithms(algorithm)
        dp_layout = self.dims.device_layout(message.axis)
        ranks_per_node = group_ranks_per_node(dp_layout, self.cluster.gpus_per_node)
        options = CollectiveOptions(per_node=ranks_per_node)  # type: ignore[arg-type]  # always an int
        if algorithm in UNNAMED_ALGORITHMS:
            algorithm = default_algorithm("all-reduce", self.cluster, self.profile)
        return AllowedAlgorithms(algorithm, offered=offered_algorithms, options=options)

    @property
    def _has_selection_model(self) -> bool:
        """Whether algorithm selection is modelled for the library: NCCL, a fork of it, or MPI."""
        return bool(self.cluster.backend) or nccl_generation(self.cluster) is not None

    def collective_estimate(self, message: Message) -> CollectiveEstimate:
        """Return the algorithm, protocol and time of a collective on idle links."""
        if message.pattern in SERVER_PATTERNS:
            return CollectiveEstimate("sharded", "simple", self._parameter_server_time(message), 1)
        message = self._as_executed(message)
        group = self.comm_group(message)
        allowed = self.allowed_algorithms(message)
        return select_algorithm(message.pattern, message.num_bytes, group, allowed)  # type: ignore[arg-type]  # never a send

    def estimate_with_algorithm(self, message: Message, algorithm: str) -> CollectiveEstimate:
        """Return the time of a collective that uses `algorithm` on a non-blocking network."""
        estimate = self.collective_estimate(message)
        if estimate.algorithm == algorithm:
            return estimate._replace(time=self.message_time(message))
        group = self.comm_group(message)
        allowed = self.allowed_algorithms(message)._replace(algorithm=algorithm)
        return select_algorithm(message.pattern, message.num_bytes, group, allowed)  # type: ignore[arg-type]  # never a send

    def algorithm_on_graph(self, message: Message, *, has_switches: bool) -> str:
        """Return the algorithm that a collective uses on an explicit network topology."""
        group = self.comm_group(message)
        allowed = self.allowed_algorithms(message)
        return select_algorithm_on_topology(
            message.pattern,  # type: ignore[arg-type]  # never a send
            message.num_bytes,
            group,
            allowed,
            has_switches=has_switches,
        )

    def is_intra_node(self, message: Message) -> bool:
        """Return whether a message has a fixed time or is an intra-node collective."""
        if message.time is not None:
            return True
        is_ring = message.pattern in {"all-reduce", *_SHARDED_PATTERNS} and not message.sends
        return is_ring and self.comm_group(message).num_nodes == 1

    def comm_group(self, message: Message) -> CommGroup:
        """Return the process group that a message runs on, with its latency and bandwidth."""
        cache_key = (message.axis, message.pair, message.pattern, message.senders)
        group = self._groups.get(cache_key)
        if group is None:
            group = self._groups[cache_key] = self._build_group(*cache_key)
        return group

    def _build_group(
        self, axis: Axis, pair: tuple[int, int], pattern: Pattern, senders: range | None
    ) -> CommGroup:
        placement = compute_placement(axis, self.dims, self.cluster.gpus_per_node, pair, senders)
        if (group := self._group_cache.get(placement)) is None:
            group = build_comm_group(placement, self.cluster, self.profile)
            # Without a model of the library's selection, tiny messages use the default protocol.
            if placement.axis in SMALL_MESSAGE_AXES and not self._has_selection_model:
                group = replace(group, protocol_params=())
            self._group_cache[placement] = group
        if pattern == "all-to-all":
            return build_all_to_all_group(group, axis, self.dims, self.cluster, self.profile)
        return group


def _kernel_slowdown(kernel: KernelWork, profile: Profile) -> Ratio:
    """Return the slowdown that software and site add to this kind of kernel."""
    match kernel.kind:
        case "matrix":
            return profile.gemm_slowdown
        case "grouped":
            return profile.gemm_slowdown * profile.grouped_slowdown
        case "attention":
            return profile.attention_slowdown
        case "memory":
            return profile.elementwise_slowdown
    return 1.0


def _p2p_bandwidth(group: CommGroup) -> BytesPerSecond:
    """Return the bandwidth between two ranks, through the sender's own NICs only."""
    if group.nics is None or group.num_nodes <= 1:
        return minimum(group.bandwidth, group.cable_bandwidth)
    return minimum(group.bandwidth, group.nics.p2p)
