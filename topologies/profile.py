"""A profile: how a device and its links really behave, as data with a source.

A profile is a TOML file in `topologies/profiles`, read by
`rehearsal.topologies.profile_file`. It holds a handful of physical constants, and says
what they were fitted on (or that they are assumed). Engines read it; `calibration`
writes it. A field with a unit is a key of the file, and optional if it has a default.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from rehearsal.topologies.calibrated_runs import CalibratedRuns
from rehearsal.topologies.kernels import KernelTable
from rehearsal.topologies.layers import Software, Values
from rehearsal.topologies.units import Bytes, BytesPerSecond, Count, Ratio, Seconds, parse_quantity

_FAST_NETWORK = parse_quantity("100 Gbit/s", "B/s")


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkFit:
    """What a link gives under one protocol, beside its data sheet.

    Fields:
        efficiency: share of the sheet's bandwidth that large messages reach [1].
        start: time of a collective beside its steps [s].
        hop: latency of one step of a collective [s].
        transfer: latency of one point-to-point message, host included [s].
        waits: latencies of the link that a collective waits beside its steps; its
            messages are then one stream, and need not arrive one by one [1].
        window: bytes that may be under way at once [B].
        reach: how many ends of such links share a switch [1].
        across: share of the bandwidth that is left between those switches [1].
        largest: message for which the protocol is used at most [B].
        core_rate: bytes that cross such links while one core of those hosts is busy
            with them, whoever sends, passes on and receives; see `shared_cores` [B/s].
        core_message: time of a core that a message takes beside its bytes [s].
        nics: of a node that carry traffic at most, as a benchmark has shown [1].
        own_part: time that a rank spends on its own 1 / n of a collective's buffer,
            over the time to send as much; it slows small groups most [1].
        algorithms: of collectives that it serves, or `all-to-all`; empty for all that
            need no help from the switch.
        protocol: what a report calls it.
    """

    efficiency: Ratio
    start: Seconds
    hop: Seconds
    transfer: Seconds
    waits: Count = 0.0
    window: Bytes = float("inf")
    reach: Count = float("inf")
    across: Ratio = 1.0
    largest: Bytes = float("inf")
    core_rate: BytesPerSecond = float("inf")
    core_message: Seconds = 0.0
    nics: Count = float("inf")
    own_part: Ratio = 0.0
    algorithms: tuple[str, ...] = ()
    protocol: str = "simple"


@dataclass(frozen=True, slots=True, kw_only=True)
class HostFit:
    """What a node's host does with gradients and parameters of its devices.

    Fields:
        device: rate of copies between one device and the host [B/s].
        root: the same of all devices under one root of the host [B/s].
        per_root: devices under a root, which are taken root by root [1].
        sum: bytes that the host's processors read and write when they add [B/s].
    """

    device: BytesPerSecond
    root: BytesPerSecond
    per_root: Count
    sum: BytesPerSecond


@dataclass(frozen=True, slots=True, kw_only=True)
class StepErrors:
    """How far steps that were predicted with a profile were off.

    Fields:
        low, high: 5 % and 95 % quantiles of measured ÷ predicted, minus one [1].
        families: kinds of networks that they were measured on; of others they are
            assumed.
    """

    low: float
    high: float
    families: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Profile:
    """Constants that price kernels and messages.

    Fields:
        name: file name without suffix.
        matrix_efficiency: share of peak that a large matrix product reaches [1].
        attention_efficiency: the same of a flash attention kernel [1].
        memory_efficiency: share of memory bandwidth that a large copy reaches [1].
        scores_efficiency: the same for kernels over long rows of attention scores [1].
        loss_efficiency: the same for unfused passes over fp32 logits [1].
        kernel_time: device time of an empty kernel [s].
        host_forward, host_backward: host time to issue one kernel [s].
        maps_host: host time to issue a kernel on feature maps, over that to issue
            another [1].
        host_wait: time between the end of a kernel and the start of the next where a
            library's host waits for each; 0 for host_forward and host_backward [s].
        host_message: host time to issue one collective [s].
        host_pass: host time per forward of a micro-batch beside its kernels [s].
        host_step: host time per step beside micro-batches [s].
        device_overhead: memory that context and libraries hold [B].
        host: of a node, as it serves parameters.
        allocator_share: what the allocator holds beside tensors, over those [1].
        links: fits by link name, and of further protocols by `LINK.PROTOCOL`.
        algorithms: of all-reduce that the platform's library has; empty for all.
        convolutions: algorithms that the platform's library has; empty for all.
        has_channels_last: whether feature maps are kept as tensor cores read them;
            None where they are in 16 bits.
        has_image_kernels: whether tensor cores filter images too, where maps have
            channels last.
        is_blocking: whether the host waits for each kernel before it issues the next
            (CUDA_LAUNCH_BLOCKING=1).
        overlap_slowdown: κ: while a message of its own is under way, a device's
            kernels run at 1 / (1 + κ) of their rate [1].
        sustained_efficiency: share of peak at which matrix products can go on under
            the device's power limit, whatever their shape [1].
        bf16_efficiency: the same in bf16, where the library has slower kernels for it;
            0 where it has as fast ones [1].
        vector_efficiency: what products in single precision reach of their peak, which
            no tensor cores help, over what others reach of theirs [1].
        small_tiles: what products in single precision reach of their rate in tiles of
            a quarter of 128 x 128, where the library has them down to 32 wide; 0 where
            it has but those of tensor cores [1].
        hidden_functions: share of a flash attention kernel's exponentials that run
            beside its products [1].
        in_step: time of a kernel within a training step over that of the same kernel
            repeated by itself: caches are cold, and the device is warm [1].
        maps_efficiency: share of memory bandwidth that kernels over feature maps reach,
            convolutions among them; 0 for memory_efficiency [1].
        convolution_efficiency: share of peak that large convolutions reach, on tensor
            cores where the device has them; 0 for matrix_efficiency [1].
        vector_convolutions: share of the peak in single precision that large
            convolutions reach without the tensor cores that a device has; 0 for that
            of products [1].
        convolution_time: device time of a convolution's kernel beside its products and
            bytes, without tensor cores; 0 for kernel_time [s].
        pass_spread: standard deviation of the times that equal devices need for a pass,
            over their mean [1].
        narrow_efficiency: what products in a format below 16 bits reach of their peak,
            over what others reach of theirs [1].
        part_copy: time to copy the part of each rank out of a gather, or into a
            reduce-scatter, where the library's collectives take lists [s].
        tile_time: prologue and epilogue of a GEMM's 128 x 256 tile [s].
        narrow_tile_time: the same in a format below 16 bits; 0 for tile_time [s].
        narrow_sustained: a further factor on the sustained rate in such a format [1].
        wave_rounding: share of a partial wave's idle SMs that a GEMM pays for; more
            tile sizes and stream-K recover the rest [1].
        grouped_efficiency: rate of grouped GEMMs over that of dense ones [1].
        grouped_overlap: share of a grouped GEMM's memory traffic that overlaps its
            arithmetic [1].
        attention_backward: speed of attention's backward kernel over what the forward's
            efficiencies give it [1].
        attention_sustained: share of peak at which attention can go on under the
            device's power limit; 0 for no limit [1].
        attention_tail: share of the longest thread block that an attention kernel ends
            on; less where the longest are scheduled first [1].
        attention_ramp: prologue and epilogue of an attention thread block, in tiles of
            keys [1].
        gemm_slowdown, attention_slowdown, elementwise_slowdown: time of these kernels
            over what the rates above give [1].
        grouped_slowdown: the same of grouped GEMMs, beyond gemm_slowdown [1].
        expert_time: device time that each expert adds to a grouped GEMM [s].
        network_slowdown, nvlink_slowdown: time per byte on RDMA networks and on NVLink
            over what the links' fits give [1].
        fast_network: bandwidth from which `network_slowdown` applies in full [B/s].
        tcp_slowdown, fabric_slowdown: the same over TCP, and on all other links [1].
        all_to_all_slowdown: the same of all-to-alls between nodes, beyond that [1].
        host_collective: host time of a collective within a pass, beyond host_message
            [s].
        host_sharded: host time of an all-gather or reduce-scatter of sharded parameters
            or gradients, beyond host_message [s].
        crowding: time of kernels while another rank of the node computes, over that
            alone; CPU cores share caches and memory [1].
        host_moe: host time of an MoE layer in each pass, beyond its kernels [s].
        device_spread: standard deviation of the lasting speeds of equal devices, over
            their mean [1].
        software: version of the software, if the profile names one.
        parameters: of the software and site layers, as far as they are set.
        calibration: the user's runs that the parameters were fitted to, if any.
        takes_layers: false if the constants already describe whole steps.
        is_layered: whether the layers have been applied.
        stated: constants and `links.LINK` that a user's file sets; no layer changes
            them.
        kernels: as they were measured, by number format, if they were.
        error: of steps with this very profile, if its file says so.
        bases: names of the profiles that it only adds to.
        basis: what the constants rest on, in a sentence.
    """

    name: str
    matrix_efficiency: Ratio
    attention_efficiency: Ratio
    memory_efficiency: Ratio
    scores_efficiency: Ratio
    loss_efficiency: Ratio
    kernel_time: Seconds
    host_forward: Seconds
    host_backward: Seconds
    host_message: Seconds
    host_pass: Seconds
    host_step: Seconds
    device_overhead: Bytes
    host: HostFit
    links: Mapping[str, LinkFit]
    basis: str
    error: StepErrors | None = None
    bases: tuple[str, ...] = ()
    algorithms: tuple[str, ...] = ()
    convolutions: tuple[str, ...] = ()
    has_channels_last: bool | None = None
    has_image_kernels: bool = True
    is_blocking: bool = False
    kernels: Mapping[str, KernelTable] = field(default_factory=dict)
    overlap_slowdown: Ratio = 0.0
    allocator_share: Ratio = 0.0
    sustained_efficiency: Ratio = 1.0
    bf16_efficiency: Ratio = 0.0
    vector_efficiency: Ratio = 1.0
    small_tiles: Ratio = 0.0
    hidden_functions: Ratio = 0.0
    maps_efficiency: Ratio = 0.0
    convolution_efficiency: Ratio = 0.0
    vector_convolutions: Ratio = 0.0
    convolution_time: Seconds = 0.0
    in_step: Ratio = 1.0
    pass_spread: Ratio = 0.0
    narrow_efficiency: Ratio = 1.0
    part_copy: Seconds = 0.0
    maps_host: Ratio = 1.0
    host_wait: Seconds = 0.0
    tile_time: Seconds = 0.0
    narrow_tile_time: Seconds = 0.0
    narrow_sustained: Ratio = 1.0
    wave_rounding: Ratio = 1.0
    grouped_efficiency: Ratio = 1.0
    grouped_overlap: Ratio = 0.0
    attention_backward: Ratio = 1.0
    attention_sustained: Ratio = 0.0
    attention_tail: Ratio = 0.5
    attention_ramp: Count = 0.0
    gemm_slowdown: Ratio = 1.0
    attention_slowdown: Ratio = 1.0
    elementwise_slowdown: Ratio = 1.0
    grouped_slowdown: Ratio = 1.0
    expert_time: Seconds = 0.0
    network_slowdown: Ratio = 1.0
    fast_network: BytesPerSecond = _FAST_NETWORK
    nvlink_slowdown: Ratio = 1.0
    tcp_slowdown: Ratio = 1.0
    fabric_slowdown: Ratio = 1.0
    all_to_all_slowdown: Ratio = 1.0
    host_collective: Seconds = 0.0
    host_sharded: Seconds = 0.0
    crowding: Ratio = 1.0
    host_moe: Seconds = 0.0
    device_spread: Ratio = 0.0
    software: Software = field(default_factory=Software)
    parameters: Values = field(default_factory=dict)
    calibration: CalibratedRuns | None = None
    takes_layers: bool = True
    is_layered: bool = False
    stated: frozenset[str] = frozenset()


def launched_as_a_whole(profile: Profile) -> Profile:
    """A platform whose host launches a captured pass or step like one kernel."""
    return replace(
        profile,
        host_forward=0.0,
        host_backward=0.0,
        host_message=0.0,
        host_collective=0.0,
        host_sharded=0.0,
        host_moe=0.0,
        host_pass=profile.host_forward,
        host_step=profile.host_forward,
    )


def launched_one_by_one(profile: Profile) -> Profile:
    """A platform whose host waits for each operator before it launches the next.

    Source: apache/mxnet 1.2.0, src/executor/graph_executor.cc: a training graph is cut
        at each weight and each gradient of one, and its engine waits for the device
        behind every part. Since 1.5.0 parts have 15 operators.
    """
    return replace(
        profile,
        is_blocking=True,
        host_forward=profile.host_wait or profile.host_forward,
        host_backward=profile.host_wait or profile.host_backward,
        maps_host=1.0,
    )
