"""Placement of process groups on nodes, and the link rates that each group gets.

Ranks fill the nodes in mesh order. A group is described by its size, its ranks per node and the
bottleneck hop of its ring.

Limits: identical nodes on a non-blocking switch. All groups of an axis communicate at once, and
those that leave a node share its NICs evenly. Different axes do not contend. Each chunk travels
around the whole ring, so a step costs the mean latency of the ring's intra-node and inter-node
hops; `algorithm_selection` adds the lower limit that the inter-node hops set.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from functools import lru_cache, reduce
from math import ceil, floor
from typing import NamedTuple

from rehearsal.models.records import record
from rehearsal.simulator.formulas.scalar_or_array import maximum, minimum
from rehearsal.simulator.planning.hardware.pcie_hosts import PCIE_KINDS
from rehearsal.simulator.primitives.mesh import GroupLayout, ParallelDims
from rehearsal.simulator.primitives.workload import Axis
from rehearsal.simulator.profiles.profile import LinkFit, Profile
from rehearsal.simulator.timing.connection_and_host_limits import (
    channel_bandwidth,
    connection_bandwidth,
    host_limit,
    limit_to_benchmarked_nics,
    nic_limit,
    node_bandwidth,
    on_own_part_of_host,
    rank_limit,
    span_limit,
)
from rehearsal.simulator.timing.effective_link_rates import (
    get_flight_time,
    get_link_fit,
    get_protocol_fits,
    get_ring_step,
    intra_node_link_fraction,
    large_message_bandwidth,
    site_slowdown,
    usable_link_fraction,
)
from rehearsal.simulator.timing.link_latency import LinkLatency, resolve_latency
from rehearsal.simulator.timing.nccl.channel_search import FABRIC_EFFICIENCY, NcclTopology
from rehearsal.simulator.timing.nccl.topology import (
    build_nccl_topology,
    net_overhead_time,
    with_host_limit,
)
from rehearsal.topologies.hardware import Cluster, Link
from rehearsal.units import BytesPerSecond, Count, Ratio, Seconds

_P2P_AXES: frozenset[Axis] = frozenset({"pipeline", "embedding"})
_ROUNDING_MARGIN: Ratio = 1.001  # a profile stores four digits


class ProtocolParams(NamedTuple):
    """A process group under one protocol, such as LL128.

    Fields:
        fit: The protocol's calibrated constants on the slowest link of the group's ring.
        hop_latency: Latency between neighbouring ranks, averaged over the ring.
        bandwidth: The group's bandwidth on that link.
        num_endpoints: The GPUs or hosts of the group that such links connect.
    """

    fit: LinkFit
    hop_latency: Seconds
    bandwidth: BytesPerSecond
    num_endpoints: Count


class NodeSpread(NamedTuple):
    """How the process groups of a mesh axis are spread over nodes.

    Fields:
        crosses_nodes: Whether any group of the axis leaves a node.
        num_flows: Groups that leave or enter a node at once and so share its NICs.
    """

    group_size: Count
    crosses_nodes: bool
    num_flows: Count


class GroupPlacement(NamedTuple):
    """A process group's placement on nodes, which determines its link rates on a cluster.

    Fields:
        groups_per_node: Groups that share a node's NICs.
        inter_node_fraction: Fraction of the ring's hops that leave a node, if any does.
        num_adjacent_senders: Adjacent GPUs with the same rank in their groups; 0 for groups that
            connect pipeline stages.
    """

    axis: Axis
    group_size: Count
    num_nodes: Count
    crosses_nodes: bool
    groups_per_node: Count
    inter_node_fraction: Ratio
    num_adjacent_senders: Count


class IntraNodeLinks(NamedTuple):
    """The hop latency, link bandwidth and all-reduce algorithm bandwidth within a node."""

    hop_latency: Seconds
    bandwidth: BytesPerSecond
    all_reduce_bandwidth: BytesPerSecond


class NicBandwidths(NamedTuple):
    """The bandwidths that a node's NICs give one process group, per direction.

    Fields:
        per_node: Total for the group's ranks on the node.
        per_rank: For one rank, through its own NICs.
        num_nics: The group's share of the node's NICs; may be fractional.
        fabric: For a rank's intra-node link, which also carries its traffic to the NICs.
        p2p: For one point-to-point message, while all groups send theirs.
        lockstep: For one rank, while the same rank of every other group sends too.
        per_nic: For one NIC that sends alone.
    """

    per_node: BytesPerSecond
    per_rank: BytesPerSecond
    num_nics: Count
    fabric: BytesPerSecond
    p2p: BytesPerSecond
    lockstep: BytesPerSecond
    per_nic: BytesPerSecond


class _RingHops(NamedTuple):
    """The hops of a ring that spans nodes.

    Fields:
        is_measured_mean: Whether a fit's hop is a benchmark's mean over its whole ring.
    """

    network_latency: LinkLatency
    intra_node_latency: Seconds
    inter_node_fraction: Ratio
    is_measured_mean: bool

    def mean_latency(self, network: LinkFit) -> Seconds:
        """Return the mean latency of the hops under one protocol of the network."""
        fraction = self.inter_node_fraction
        if self.is_measured_mean:
            return self.network_latency.average_over_ring(network.hop, fraction)
        return fraction * network.hop + (1 - fraction) * self.intra_node_latency


@record()
class CommGroup:
    """A process group with the latencies and bandwidth of its default protocol.

    Fields:
        base_latency: Fixed startup time of a collective.
        hop_latency: Latency between neighbouring ranks, averaged over the ring.
        bandwidth: The group's bandwidth on the slowest link of its ring.
        nccl_topology: Input of NCCL's algorithm selection; None for other libraries.
        protocol_params: One entry per protocol; empty if only the default is modelled.
        backend: MPI library that runs the collectives; empty for the device's library.
        nics: None if the group stays in a node, or if `bandwidth` already accounts for all ranks
            sending at once.
        fabric_limit: As in `LinkFit`.
        ring_step, bus_bandwidth: What is stated of the site's fabric: the shortest step of a ring,
            and the group's share of a node's bus bandwidth.
        pacing_latency: The shortest ring step that follows from the plan's latency, or 0.
        flight_time, hop_flight_time: The part of a send's latency, and of `inter_node_latency`,
            during which the sender can go on; 0 within a node.
        cable_bandwidth: Limit between two ranks of a group within a mesh, which share one cable.
    """

    num_ranks: Count
    base_latency: Seconds
    hop_latency: Seconds
    bandwidth: BytesPerSecond
    p2p_latency: Seconds
    num_nodes: Count
    intra_node: IntraNodeLinks
    inter_node_latency: Seconds
    nccl_topology: NcclTopology | None
    protocol_params: tuple[ProtocolParams, ...] = ()
    backend: str = ""
    nics: NicBandwidths | None = None
    ring_step: Seconds = 0.0
    bus_bandwidth: BytesPerSecond = float("inf")
    fabric_limit: BytesPerSecond = float("inf")
    pacing_latency: Seconds = 0.0
    flight_time: Seconds = 0.0
    hop_flight_time: Seconds = 0.0
    cable_bandwidth: BytesPerSecond = float("inf")


def build_axis_group(
    axis: Axis,
    dims: ParallelDims,
    cluster: Cluster,
    profile: Profile,
    pair: tuple[int, int] = (0, 1),
) -> CommGroup:
    """Build the worst-placed process group of `axis` while all its groups communicate.

    For the `pipeline` axis, `pair` holds the PP ranks of sender and receiver.
    """
    placement = compute_placement(axis, dims, cluster.gpus_per_node, pair)
    return build_comm_group(placement, cluster, profile)


def compute_placement(
    axis: Axis,
    dims: ParallelDims,
    gpus_per_node: int,
    pair: tuple[int, int],
    senders: range | None = None,
) -> GroupPlacement:
    """Return the node placement of the worst-placed process group of a mesh axis.

    Between stages, only the ranks `senders` of a stage count, if they are given.
    """
    group_size, crosses_nodes, num_flows = _compute_node_spread(
        axis, dims, gpus_per_node, pair, senders
    )
    joins_stages = axis in _P2P_AXES or axis == "model"
    return GroupPlacement(
        axis,
        group_size,
        _count_nodes(axis, dims, gpus_per_node, group_size) if crosses_nodes else 1,
        crosses_nodes,
        min(num_flows, gpus_per_node),
        _inter_node_hop_fraction(axis, dims, gpus_per_node),
        0 if joins_stages else min(dims.device_layout(axis).stride, gpus_per_node),
    )


def build_comm_group(placement: GroupPlacement, cluster: Cluster, profile: Profile) -> CommGroup:
    """Compute a process group's latencies and bandwidths from its placement on nodes.

    A group within one node contains no network parameters, so it compares equal on any network.
    """
    cluster = limit_to_benchmarked_nics(cluster, profile)
    axis, group_size, num_nodes, crosses_nodes, groups_per_node, inter_node_fraction, _ = placement
    # A ring within a node spans its size times its stride. Other traffic may cross the whole host.
    span: Count = cluster.gpus_per_node
    if placement.num_adjacent_senders and not crosses_nodes and axis != "context":
        span = group_size * placement.num_adjacent_senders
    fabric_line_rate = cluster.fabric.bandwidth
    cluster = replace(cluster, fabric=on_own_part_of_host(cluster, profile, span))
    num_nics = cluster.nics_per_node / groups_per_node
    if axis in _P2P_AXES:
        # A point-to-point transfer uses one NIC unless each GPU owns several. Adjacent senders
        # share their nearest NIC even while the node's other NICs are idle.
        num_nics = min(num_nics, _nics_per_adjacent_sender(cluster, groups_per_node))
    fabric_fits = [
        _scale_torus_latency(fit, cluster.fabric, group_size)
        for fit in get_protocol_fits(cluster.fabric, profile)
    ]
    network_fits = get_protocol_fits(cluster.network, profile)
    if crosses_nodes:
        fabric_fits[0] = _with_measured_bounds(fabric_fits[0], fabric_line_rate, cluster, profile)
    usable_fraction = intra_node_link_fraction(cluster.fabric, group_size, num_nodes)
    fabric_bandwidth = large_message_bandwidth(fabric_fits[0], cluster.fabric)
    bus_bandwidth = span_limit(cluster, profile, num_nodes) / groups_per_node
    group_limit = minimum(
        minimum(host_limit(cluster, profile) / groups_per_node, bus_bandwidth),
        channel_bandwidth(cluster.network, profile, max(num_nics, 1.0)),
    )
    nic_bandwidths = [
        minimum(large_message_bandwidth(fit, cluster.network) * num_nics, group_limit)
        for fit in network_fits
    ]
    # Traffic to a NIC also passes through the GPU's fabric port.
    inter_node_bandwidths = [minimum(fabric_bandwidth, rate) for rate in nic_bandwidths]
    fabric_fit = fabric_fits[0]
    network_fit = network_fits[0]
    latency = resolve_latency(cluster.network, profile)
    ring = _RingHops(
        latency,
        maximum(fabric_fit.hop, net_overhead_time(cluster)),
        inter_node_fraction,
        is_measured_mean=network_fit.nics < float("inf"),
    )

    # Measured links can have a fit for each protocol, among which the message size selects.
    protocol_params: list[ProtocolParams] = []
    if not _is_single_protocol(fabric_fits) or (
        crosses_nodes and not _is_single_protocol(network_fits)
    ):
        if cluster.fabric.bandwidth < float("inf") and not crosses_nodes:
            for fit in fabric_fits:
                rate = usable_fraction * large_message_bandwidth(fit, cluster.fabric)
                protocol_params.append(ProtocolParams(fit, fit.hop, rate, group_size))
        if cluster.network.bandwidth < float("inf") and crosses_nodes:
            num_hosts = min(group_size, cluster.num_nodes)
            for fit, rate in zip(network_fits, inter_node_bandwidths, strict=True):
                protocol_params.append(ProtocolParams(fit, ring.mean_latency(fit), rate, num_hosts))

    nic_rate = large_message_bandwidth(network_fit, cluster.network)
    nic_rate = minimum(nic_rate, nic_limit(cluster, profile))
    rank_bandwidth, lockstep_bandwidth = _compute_rank_bandwidths(
        placement, cluster, profile, nic_bandwidths[0], nic_rate
    )
    # In context parallelism, adjacent GPUs all send at the same time.
    p2p_bandwidth = lockstep_bandwidth if axis == "context" else rank_bandwidth
    group_nic_bandwidths = NicBandwidths(
        nic_bandwidths[0],
        rank_bandwidth,
        num_nics,
        fabric_bandwidth,
        p2p_bandwidth,
        lockstep_bandwidth,
        nic_rate,
    )
    default_fit = network_fit if crosses_nodes else fabric_fit
    topology = _build_achieved_topology(cluster, profile, placement, num_nics, nic_bandwidths[0])
    group = CommGroup(
        group_size,
        default_fit.start,
        ring.mean_latency(network_fit) if crosses_nodes else fabric_fit.hop,
        inter_node_bandwidths[0] if crosses_nodes else usable_fraction * fabric_bandwidth,
        default_fit.transfer,
        num_nodes,
        _intra_node_links(cluster.fabric, fabric_fits, usable_fraction),
        default_fit.hop,
        topology,
        tuple(protocol_params),
        cluster.backend,
    )
    if not crosses_nodes:
        return replace(group, cable_bandwidth=fabric_bandwidth / cluster.fabric.num_cables)
    if profile.is_throttled or cluster.network.bandwidth < cluster.network.rated_bandwidth:
        group_limit = nic_bandwidths[0]  # NCCL knows as little of a throttled link as of the host
    return replace(
        group,
        nccl_topology=topology and with_host_limit(topology, group_limit),
        nics=group_nic_bandwidths,
        ring_step=get_ring_step(cluster.network, profile),
        bus_bandwidth=bus_bandwidth,
        fabric_limit=network_fit.fabric_limit if group_size > num_nodes else float("inf"),
        pacing_latency=latency.pacing,
        flight_time=get_flight_time(cluster.network, profile),
        hop_flight_time=latency.flight_time,
    )


def _compute_rank_bandwidths(
    placement: GroupPlacement,
    cluster: Cluster,
    profile: Profile,
    group_bandwidth: BytesPerSecond,
    nic_rate: BytesPerSecond,
) -> tuple[BytesPerSecond, BytesPerSecond]:
    """Return one rank's rate to another node: alone, and while its adjacent GPUs send too."""
    nics_per_gpu = max(cluster.nics_per_node / cluster.gpus_per_node, 1.0)
    rank_bandwidth = minimum(group_bandwidth, nics_per_gpu * nic_rate)
    rank_bandwidth = minimum(rank_bandwidth, rank_limit(cluster, profile))
    if not placement.num_adjacent_senders:
        return rank_bandwidth, rank_bandwidth
    nics_per_sender = _nics_per_adjacent_sender(cluster, placement.num_adjacent_senders)
    return rank_bandwidth, minimum(rank_bandwidth, nics_per_sender * nic_rate)


def _with_measured_bounds(
    fabric_fit: LinkFit, line_rate: BytesPerSecond, cluster: Cluster, profile: Profile
) -> LinkFit:
    """Return the intra-node link, no slower than a benchmark between nodes has shown it to be."""
    measured = profile.links.get(cluster.network.name)
    if measured is None or (not measured.fabric_rate and measured.fabric_hop == float("inf")):
        return fabric_fit
    if measured.fabric_rate > _ROUNDING_MARGIN * line_rate:
        return fabric_fit  # it ran on a faster link, such as NVLink where the plan has PCIe
    rate = min(measured.fabric_rate, line_rate) / site_slowdown(cluster.fabric, profile)
    return replace(
        fabric_fit,
        efficiency=max(fabric_fit.efficiency, rate / cluster.fabric.bandwidth),
        hop=min(fabric_fit.hop, measured.fabric_hop),
    )


def _build_achieved_topology(
    cluster: Cluster,
    profile: Profile,
    placement: GroupPlacement,
    num_nics: Count,
    nic_bandwidth: BytesPerSecond,
) -> NcclTopology | None:
    """Describe a group for NCCL's tuner, whose estimates must not outrun a slow intra-node link."""
    _, group_size, num_nodes, crosses_nodes, *_ = placement
    fabric = cluster.fabric
    slowdown = site_slowdown(cluster.fabric, profile)
    if crosses_nodes:
        share = _get_tuner_share(fabric, profile) / slowdown
        cluster = replace(cluster, fabric=replace(fabric, bandwidth=share * fabric.bandwidth))
    topology = build_nccl_topology(cluster, profile, group_size, num_nodes, num_nics, nic_bandwidth)
    if topology is None or crosses_nodes:
        return topology
    return topology._replace(fabric_slowdown=slowdown)


def _get_tuner_share(fabric: Link, profile: Profile) -> Ratio:
    """Return the share of an intra-node link's line rate from which the tuner should start."""
    efficiency = profile.links.get(fabric.name, fabric).efficiency
    if fabric.kind in PCIE_KINDS:
        return efficiency
    is_benchmarked = f"links.{fabric.name}" in profile.stated
    return min(efficiency / FABRIC_EFFICIENCY, 1.0) if is_benchmarked else 1.0


def _nics_per_adjacent_sender(cluster: Cluster, num_adjacent_senders: Count) -> Count:
    """Return the NICs per GPU when adjacent GPUs all use their nearest NIC."""
    return max(cluster.nics_per_node / cluster.gpus_per_node, 1 / num_adjacent_senders)


def _scale_torus_latency(fit: LinkFit, fabric: Link, num_ranks: Count) -> LinkFit:
    """Scale the hop latency of a TPU torus, whose rings run on all axes at once.

    For n ranks on d equally long axes, bidirectional rings take d · n^(1/d) / 2 hops. That latency
    is spread over the n - 1 steps of a single ring.

    Source: jax-ml/scaling-book, sharding.md @0819a7d.
    """
    if fabric.kind != "ici":
        return fit
    num_axes = fabric.num_cables / 2
    num_hops = num_axes * num_ranks ** (1 / num_axes) / 2
    scale = min(num_hops / max(num_ranks - 1, 1), 1)
    return replace(fit, hop=scale * fit.hop)


def _intra_node_links(fabric: Link, fits: Sequence[LinkFit], fraction: Ratio) -> IntraNodeLinks:
    """Return the intra-node latency and bandwidths; without NVLS an all-reduce sends twice."""
    rates = [(fraction * large_message_bandwidth(fit, fabric), fit.algorithms) for fit in fits]
    in_switch_rates = [rate for rate, algorithms in rates if "in-network" in algorithms]
    send_rates = [rate for rate, algorithms in rates if "in-network" not in algorithms]
    bandwidth = reduce(maximum, send_rates or in_switch_rates)
    all_reduce_bandwidth = reduce(maximum, in_switch_rates) if in_switch_rates else bandwidth / 2
    return IntraNodeLinks(fits[0].hop, bandwidth, all_reduce_bandwidth)


def _count_nodes(axis: Axis, dims: ParallelDims, gpus_per_node: int, group_size: Count) -> Count:
    """Return the number of nodes that a multi-node process group spans."""
    if axis == "model" and not dims.is_pp_before_dp:
        nodes_if_separate = dims.pipeline * ceil(dims.tensor / gpus_per_node)
        total_nodes = ceil(dims.ranks_per_stage * dims.pipeline / gpus_per_node)
        return max(min(nodes_if_separate, total_nodes), 2)
    if axis in _P2P_AXES:
        return min(group_size, 2)
    num_ranks, stride = dims.device_layout(axis)
    return min(num_ranks, max(ceil(num_ranks * stride / gpus_per_node), 2))


def _inter_node_hop_fraction(axis: Axis, dims: ParallelDims, gpus_per_node: int) -> Ratio:
    """Return the fraction of a ring's hops that leave a node, if any does."""
    if axis in _P2P_AXES or (axis == "model" and not dims.is_pp_before_dp):
        return 1.0
    return 1 / group_ranks_per_node(dims.device_layout(axis), gpus_per_node)


def _is_single_protocol(fits: Sequence[LinkFit]) -> bool:
    """Return whether one protocol serves all message sizes and distances."""
    default_fit, *extra_fits = fits
    return not extra_fits and default_fit.across == 1 and default_fit.largest == float("inf")


def group_ranks_per_node(layout: GroupLayout, gpus_per_node: Count) -> Count:
    """Return a process group's ranks per node, or 1 if they are not spread evenly."""
    group_size, stride = layout
    num_local_ranks = min(max(floor(gpus_per_node / stride), 1), group_size)
    is_uniform = group_size % num_local_ranks == 0 and stride <= gpus_per_node
    return num_local_ranks if is_uniform else 1


def _compute_node_spread(
    axis: Axis,
    dims: ParallelDims,
    gpus_per_node: int,
    pair: tuple[int, int],
    senders: range | None,
) -> NodeSpread:
    """Return how the worst-placed process group of a mesh axis is spread over nodes.

    Interleaved groups occupy `group_size * stride` consecutive ranks. If such ranges do not align
    with nodes, two of them may cross a node's boundaries, which doubles `num_flows`.
    """
    tp = dims.tensor
    pp = dims.pipeline
    ranks_per_stage = dims.ranks_per_stage
    if axis == "model" and not dims.is_pp_before_dp:
        # The group has the TP ranks of every stage, with the other replicas in between.
        last_rank = ranks_per_stage * (pp - 1) + tp - 1
        return NodeSpread(tp * pp, last_rank >= gpus_per_node, gpus_per_node)
    if axis in _P2P_AXES:
        # Each sender has one peer. The first and last stage exchange embedding gradients both ways.
        first_stage, last_stage = (0, pp - 1) if axis == "embedding" else pair
        stages = (int(first_stage), int(last_stage))
        is_duplex = axis == "embedding"
        senders = senders or range(int(ranks_per_stage))
        num_flows = _max_inter_node_flows(stages, senders, dims, gpus_per_node, is_duplex=is_duplex)
        return NodeSpread(min(pp, 2), num_flows > 0, max(num_flows, 1))
    group_size, stride = dims.device_layout(axis)
    block_size = group_size * stride
    straddles_nodes = gpus_per_node % block_size != 0 and ranks_per_stage * pp > gpus_per_node
    is_aligned = block_size % gpus_per_node == 0 and gpus_per_node % stride == 0
    num_groups = ranks_per_stage * pp / group_size
    num_sharing = stride if is_aligned else min(2 * stride, num_groups)
    return NodeSpread(group_size, straddles_nodes, num_sharing)


@lru_cache(maxsize=256)
def _max_inter_node_flows(
    pair: tuple[int, int],
    senders: range,
    dims: ParallelDims,
    gpus_per_node: int,
    *,
    is_duplex: bool,
) -> int:
    """Return the most transfers between two stages that leave or enter one node.

    The placement of replicas has a period of at most the GPUs per node. Two periods also cover a
    node that holds the end of one period and the start of the next.

    Args:
        pair: PP ranks of sender and receiver.
        senders: The ranks of the stage that send.
        is_duplex: Whether both stages send, as in an all-reduce.
    """
    sends_by_node: Counter[int] = Counter()
    receives_by_node = sends_by_node if is_duplex else Counter[int]()
    for stage_rank in senders[: 2 * gpus_per_node * int(dims.tensor)]:
        sender, receiver = (dims.device_index(stage, stage_rank) // gpus_per_node for stage in pair)
        if sender != receiver:
            sends_by_node[sender] += 1
            receives_by_node[receiver] += 1
    return max([*sends_by_node.values(), *receives_by_node.values()], default=0)


def build_all_to_all_group(
    ring_group: CommGroup, axis: Axis, dims: ParallelDims, cluster: Cluster, profile: Profile
) -> CommGroup:
    """Adapt the worst-placed group of an axis to all groups running an all-to-all.

    1 / bandwidth = max(1 / fabric rate, inter-node fraction / NIC rate)

    A ring leaves a node once, but an all-to-all leaves it from every rank. With g of its n ranks
    per node, (g - 1) / (n - 1) of each rank's traffic stays in the node. The rest passes through
    the GPU's fabric port and shares the NICs with all other devices of the node.

    Limits: each block is a separate message, with one protocol. Intra-node and inter-node sends
    overlap.
    """
    group_layout = dims.device_layout(axis)
    gpus_per_node = cluster.gpus_per_node
    group_size = group_layout.ranks
    if group_size <= 1:
        return ring_group
    num_local_ranks = _min_ranks_per_node(group_layout, dims, gpus_per_node)
    inter_node_fraction = (group_size - num_local_ranks) / (group_size - 1)
    crosses_nodes = inter_node_fraction > 0
    nic_rate = node_bandwidth(cluster, profile, ring_group.num_nodes) / gpus_per_node
    nic_rate = nic_rate / profile.all_to_all_slowdown
    if crosses_nodes:  # a rank has one connection to each remote peer
        connection_rate = connection_bandwidth(cluster.network, profile)
        nic_rate = minimum(nic_rate, (group_size - num_local_ranks) * connection_rate)
    fits = get_protocol_fits(cluster.fabric, profile)
    fit = next((candidate for candidate in fits if "all-to-all" in candidate.algorithms), fits[0])
    if fit is not fits[0]:
        base_latency = ring_group.base_latency if crosses_nodes else fit.start
        ring_group = replace(ring_group, base_latency=base_latency, hop_latency=fit.hop)
    fabric_rate = large_message_bandwidth(fit, cluster.fabric)
    if num_local_ranks > 1:  # in a mesh, each block has only the cable to its receiver
        fabric_rate = fabric_rate * usable_link_fraction(cluster.fabric, group_size)
    traffic_factor = 1 + fit.own_part / (group_size - 1)
    time_per_byte = maximum(traffic_factor / fabric_rate, inter_node_fraction / nic_rate)
    hop_latency = (
        get_link_fit(cluster.network, profile).hop if crosses_nodes else ring_group.hop_latency
    )
    return replace(
        ring_group,
        bandwidth=1 / time_per_byte,
        hop_latency=hop_latency,
        protocol_params=(),
        nics=None,
    )


def _min_ranks_per_node(layout: GroupLayout, dims: ParallelDims, gpus_per_node: int) -> Count:
    """Return the fewest ranks per node that any process group of this layout has."""
    group_size, stride = layout
    is_single_node = dims.ranks_per_stage * dims.pipeline <= gpus_per_node
    if is_single_node or gpus_per_node % (group_size * stride) == 0:
        return group_size
    num_local_ranks = group_ranks_per_node(layout, gpus_per_node)
    return num_local_ranks if num_local_ranks < group_size else 1
