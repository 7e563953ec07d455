"""Calibration profiles: the achieved performance of a device and its links.

A profile is a TOML file in `simulator/profiles/built_in`. It holds physical constants and states
what they were fitted to, or that they are assumed. `calibration` writes profiles and the cost model
reads them. Every field with a unit is a key of the file, and is optional if it has a default.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from rehearsal.simulator.profiles.attention_kernel_limits import AttentionCall
from rehearsal.simulator.profiles.calibration_record import CalibrationRecord
from rehearsal.simulator.profiles.measured_kernels import KernelTable
from rehearsal.simulator.profiles.measured_networks import FollowedRate, MeasuredNetwork
from rehearsal.simulator.profiles.memory_pass_rate import MemoryPassRate
from rehearsal.simulator.profiles.moe_software import MoeSoftware
from rehearsal.simulator.profiles.slowdowns import ParameterValues, SoftwareVersion
from rehearsal.simulator.profiles.step_components import ComponentSlowdowns
from rehearsal.topologies.bus_bandwidths import BusBandwidths
from rehearsal.units import Bytes, BytesPerSecond, Count, Ratio, Seconds, parse_quantity

_FAST_NETWORK_BANDWIDTH = parse_quantity("100 Gbit/s", "B/s")


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkFit:
    """The fitted bandwidth efficiency and latencies of a link under one protocol.

    Fields:
        efficiency: Fraction of the data-sheet bandwidth that large messages reach.
        start: Fixed overhead of a collective, excluding its steps.
        hop: Latency of one step of a collective.
        transfer: Latency of one point-to-point message, including the host.
        waits: Link latencies that a collective pays in addition to its steps. Its messages are then
            pipelined as one stream.
        window: Maximum bytes in flight.
        reach: Number of endpoints that share a switch.
        across: Fraction of the bandwidth available between those switches.
        largest: Largest message for which the protocol is used.
        core_rate: Bytes transferred per second of CPU core time, summed over sending, forwarding
            and receiving. See `shared_cores`.
        core_message: CPU core time per message, independent of its size.
        nics: Maximum number of NICs per node that carried traffic in a benchmark.
        own_part: Time that a rank spends on its local 1 / n chunk of a collective, relative to
            sending that chunk. It slows small groups most.
        ring_step: Shortest time of a step of a ring that spans nodes. 0 means a tuned fabric's.
        bus_bandwidth: What the site achieves by the number of nodes, or NVLink domains, that a
            group spans. Empty means the same on any number.
        tree_nodes: Nodes on which a benchmark's all-reduce was too fast for a ring, although the
            model of NCCL's tuner selects one. It runs as a tree on up to that many.
        fabric_rate, fabric_hop: The least rate and the longest step within a node that a benchmark
            between nodes allows. They hold for groups that span nodes.
        fabric_limit: The most bus bandwidth of such a group with several ranks per node. It
            explains a benchmark that hardly depended on the NICs.
        algorithms: Collective algorithms (or `all-to-all`) that this fit applies to. Empty means
            all that need no in-switch reduction.
        protocol: Protocol name shown in reports.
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
    ring_step: Seconds = 0.0
    bus_bandwidth: BusBandwidths = ()
    tree_nodes: Count = 0.0
    fabric_rate: BytesPerSecond = 0.0
    fabric_hop: Seconds = float("inf")
    fabric_limit: BytesPerSecond = float("inf")
    algorithms: tuple[str, ...] = ()
    protocol: str = "simple"


@dataclass(frozen=True, slots=True, kw_only=True)
class HostFit:
    """The rates at which a host copies and reduces gradients and parameters.

    Fields:
        device: Copy rate between one device and the host.
        root: Total copy rate of all devices under one PCIe root.
        per_root: Devices per PCIe root. Roots are filled in order.
        sum: Bytes per second that the CPUs read and write during a reduction.
    """

    device: BytesPerSecond
    root: BytesPerSecond
    per_root: Count
    sum: BytesPerSecond


@dataclass(frozen=True, slots=True, kw_only=True)
class StepErrors:
    """The range of relative step-time errors measured for a calibration profile.

    Fields:
        low, high: 5 % and 95 % quantiles of measured ÷ predicted - 1.
        families: Model families on which the range was measured. It is assumed for others.
    """

    low: float
    high: float
    families: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Profile:
    """The constants from which kernel and communication times are estimated.

    Fields:
        name: File name without suffix.
        matrix_efficiency: Fraction of peak FLOP/s that a large GEMM reaches.
        attention_efficiency: Fraction of peak FLOP/s that flash attention reaches.
        memory_efficiency: Fraction of memory bandwidth that a large copy reaches.
        scores_efficiency: The same for kernels over long rows of attention scores.
        loss_efficiency: The same for unfused passes over fp32 logits.
        kernel_time: Device time of an empty kernel.
        host_forward, host_backward: Host time to launch one kernel.
        maps_host: Launch time of a feature-map kernel relative to other kernels.
        host_wait: Gap between kernels if the host synchronizes after each one. 0 means
            `host_forward` and `host_backward`.
        host_message: Host time to launch one collective.
        host_pass: Host overhead per micro-batch forward pass, excluding launches.
        host_step: Host overhead per step, excluding micro-batches.
        device_overhead: Memory held by the device context and libraries.
        host: Rates of a host that acts as a parameter server.
        allocator_share: Allocator overhead as a fraction of tensor memory.
        transient_scale: Factor on the memory of activations, temporaries and communication buffers.
        links: Fits by link name, and by `LINK.PROTOCOL` for further protocols.
        algorithms: Available all-reduce algorithms. Empty means all.
        forced_all_reduce: The algorithm of every all-reduce, as NCCL_ALGO sets it; not stored.
        convolutions: Available convolution algorithms. Empty means all.
        has_channels_last: Whether feature maps use the channels-last layout. None means only in
            16-bit formats.
        has_image_kernels: Whether the convolution on the input image also uses tensor cores under
            channels-last.
        is_blocking: Whether the host waits for each kernel (CUDA_LAUNCH_BLOCKING=1).
        overlap_slowdown: κ. Kernels run at 1 / (1 + κ) while their rank communicates.
        sustained_efficiency: Fraction of peak that GEMMs of any shape can sustain under the power
            limit.
        power_credit: Time that a GEMM gains on that limit within a step, relative to the time of
            its memory traffic.
        unaligned_slowdown: Factor on the time of a batched GEMM whose rows are not multiples of 16
            bytes. 0 means that it runs without tensor cores.
        bf16_efficiency: `sustained_efficiency` in bf16 if its kernels are slower, else 0.
        vector_efficiency: Efficiency of fp32 GEMMs without tensor cores, relative to other GEMMs.
        small_tiles: Relative rate of fp32 GEMMs with tiles a quarter of 128 x 128, if the library
            has tiles down to 32 wide. 0 for none, or for V100's rate on GPUs with TF32.
        hidden_functions: Fraction of flash attention's exponentials that overlap its GEMMs.
        in_step: Kernel time within a training step (cold caches, hot device) relative to a
            microbenchmark.
        maps_efficiency: Fraction of memory bandwidth that convolutions and other feature-map
            kernels reach. 0 means `memory_efficiency`.
        convolution_efficiency: Fraction of peak that large convolutions reach, on tensor cores if
            available. 0 means `matrix_efficiency`.
        vector_convolutions: Fraction of fp32 peak that large convolutions reach when they do not
            use the device's tensor cores. 0 means the same as GEMMs.
        convolution_time: Fixed device time of a convolution kernel without tensor cores. 0 means
            `kernel_time`.
        pass_spread: Coefficient of variation of a pass's time on identical devices.
        narrow_efficiency: Efficiency of GEMMs below 16 bits, relative to other GEMMs.
        part_copy: Time to copy one rank's shard out of an all-gather or into a reduce-scatter, if
            collectives take tensor lists.
        tile_time: Prologue and epilogue time of a 128 x 256 GEMM tile.
        narrow_tile_time: The same below 16 bits. 0 means `tile_time`.
        narrow_sustained: Extra factor on the sustained rate below 16 bits.
        wave_rounding: Fraction of a partial wave's idle SMs that a GEMM pays for. Other tile sizes
            and stream-K recover the rest.
        grouped_efficiency: Rate of grouped GEMMs relative to dense GEMMs.
        grouped_overlap: Fraction of a grouped GEMM's memory traffic that overlaps its arithmetic.
        grouped_backward: Rate of the experts' grouped GEMMs in backward relative to forward.
        grouped_forward_time, grouped_backward_time: Device time of each expert in a grouped GEMM.
        attention_backward: Efficiency of attention backward relative to forward.
        attention_forward_64, attention_backward_64: Matmul rate of attention at head dimensions up
            to 64, relative to 128.
        attention_forward_192: The same above 128.
        attention_backward_192, attention_backward_256: The same above 128 and above 192. By
            default, tiles of 64 x 64 instead of 64 x 128 read 4 / 3 as much.
        attention_masked: Relative speed of the attention kernel that takes a mask tensor.
        attention_fallbacks: For each call whose heads the plan's kernel does not take, a profile
            with the attention rates of the kernel that runs it; not stored.
        attention_padding: Attention pads its head dimension to a multiple of this.
        attention_sustained: Fraction of peak that attention can sustain under the power limit. 0
            means no limit.
        attention_tail: Tail of an attention kernel as a fraction of its longest thread block. It is
            smaller if the longest blocks are scheduled first.
        attention_ramp: Prologue and epilogue of an attention thread block, in key tiles.
        attention_backward_ramp: The same in backward, relative to forward.
        gemm_slowdown, attention_slowdown, elementwise_slowdown: Factors on the kernel times that
            the rates above give.
        grouped_slowdown: Extra factor for grouped GEMMs, on top of `gemm_slowdown`.
        expert_time: Further device time of each expert in a grouped GEMM, which no factor scales.
        network_slowdown, nvlink_slowdown: Factors on the fitted time per byte of RDMA networks and
            of NVLink.
        fast_network: Bandwidth from which `network_slowdown` applies in full.
        tcp_slowdown, fabric_slowdown: The same factors for TCP and for all other links.
        tcp_collective_rate: A site's limit per NIC on NCCL's traffic over TCP, if several GPUs of a
            node send.
        all_to_all_slowdown: Extra factor for inter-node all-to-alls.
        host_collective: Host time of a collective within a pass, on top of `host_message`.
        host_gemm, host_narrow_gemm: Host time that the library adds to the launch of a linear
            layer's GEMM, and further time if the GEMM runs below 16 bits.
        host_sharded: Host time of an all-gather or reduce-scatter of sharded parameters or
            gradients, on top of `host_message`.
        crowding: Factor on kernel times while another rank of the node computes. CPU cores share
            caches and memory.
        host_moe: Mean host time per pass of Megatron-Core's router and dispatcher, excluding the
            launches of modelled kernels. Other libraries take a share by their operator count.
        host_calls: Host time of each call of a library's wrappers, by phase and name, as a multiple
            of `host_forward`. Empty without layers, where the other constants include it.
        moe: The grouped GEMM and the router of the plan's library.
        device_spread: Coefficient of variation of the persistent speeds of identical devices.
        memory_passes: Measured rates of kernels that do not stream, by access pattern.
        components: Factors on the time of each component of a step, from `parameters`.
        software: Software version, if the profile names one.
        parameters: Values that the profile sets for the software and site layers.
        stated_parameters: Those of them that the user stated. The others are fitted.
        calibration: The user's runs that the parameters were fitted to, if any.
        networks: The networks on which the user measured `links`.
        followed_rates: What the measurements mean for a plan's network; not stored.
        measured_line_rate: The line rate of that plan's NICs, if they have a measured rate [B/s];
            not stored.
        link_benchmarks: The benchmark behind the fit of that plan's link, by its name; not stored.
        rdma_factor: A further factor on the time per byte of RDMA NICs, by which intervals vary
            them; not stored.
        expert_load: A further factor on the busiest rank's expert GEMMs and all-to-alls, by which
            intervals vary the router; not stored.
        assumed_rates: The bus bandwidth of an unmeasured link, by its name; not stored.
        is_throttled: Whether `network_slowdown` stands for NICs below their line rate; not stored.
        takes_layers: False if the constants already describe whole steps.
        is_layered: Whether the hardware, software and site layers have been applied.
        stated: Constants and `links.LINK` tables set by a user's file. No layer overrides them.
        kernels: Measured kernel times by number format, if any.
        error: Error range of this profile, if its file gives one.
        bases: Names of the profiles that this one inherits from.
        basis: One sentence on how the constants were obtained.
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
    forced_all_reduce: str = ""
    convolutions: tuple[str, ...] = ()
    has_channels_last: bool | None = None
    has_image_kernels: bool = True
    is_blocking: bool = False
    kernels: Mapping[str, KernelTable] = field(default_factory=dict)
    overlap_slowdown: Ratio = 0.0
    allocator_share: Ratio = 0.0
    transient_scale: Ratio = 1.0
    sustained_efficiency: Ratio = 1.0
    power_credit: Ratio = 0.0
    unaligned_slowdown: Ratio = 0.0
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
    grouped_backward: Ratio = 1.0
    grouped_forward_time: Seconds = 0.0
    grouped_backward_time: Seconds = 0.0
    attention_backward: Ratio = 1.0
    attention_forward_64: Ratio = 1.0
    attention_forward_192: Ratio = 1.0
    attention_backward_64: Ratio = 1.0
    attention_backward_192: Ratio = 0.75
    attention_backward_256: Ratio = 0.75
    attention_masked: Ratio = 1.0
    attention_fallbacks: Mapping[AttentionCall, Profile] = field(default_factory=dict)
    attention_padding: Count = 1.0
    attention_sustained: Ratio = 0.0
    attention_tail: Ratio = 0.5
    attention_ramp: Count = 0.0
    attention_backward_ramp: Ratio = 1.0
    gemm_slowdown: Ratio = 1.0
    attention_slowdown: Ratio = 1.0
    elementwise_slowdown: Ratio = 1.0
    grouped_slowdown: Ratio = 1.0
    expert_time: Seconds = 0.0
    network_slowdown: Ratio = 1.0
    fast_network: BytesPerSecond = _FAST_NETWORK_BANDWIDTH
    nvlink_slowdown: Ratio = 1.0
    tcp_slowdown: Ratio = 1.0
    tcp_collective_rate: BytesPerSecond = float("inf")
    fabric_slowdown: Ratio = 1.0
    all_to_all_slowdown: Ratio = 1.0
    host_collective: Seconds = 0.0
    host_gemm: Seconds = 0.0
    host_narrow_gemm: Seconds = 0.0
    host_sharded: Seconds = 0.0
    crowding: Ratio = 1.0
    host_moe: Seconds = 0.0
    host_calls: Mapping[tuple[str, str], Ratio] = field(default_factory=dict)
    moe: MoeSoftware = field(default_factory=MoeSoftware)
    device_spread: Ratio = 0.0
    memory_passes: Mapping[str, MemoryPassRate] = field(default_factory=dict)
    components: ComponentSlowdowns = field(default_factory=ComponentSlowdowns)
    software: SoftwareVersion = field(default_factory=SoftwareVersion)
    parameters: ParameterValues = field(default_factory=dict)
    stated_parameters: ParameterValues = field(default_factory=dict)
    calibration: CalibrationRecord | None = None
    networks: tuple[MeasuredNetwork, ...] = ()
    followed_rates: tuple[FollowedRate, ...] = ()
    measured_line_rate: float = 0.0
    link_benchmarks: Mapping[str, MeasuredNetwork] = field(default_factory=dict)
    is_throttled: bool = False
    rdma_factor: float = 1.0
    expert_load: float = 1.0
    assumed_rates: Mapping[str, float] = field(default_factory=dict)
    takes_layers: bool = True
    is_layered: bool = False
    stated: frozenset[str] = frozenset()


def scale_host_times(profile: Profile, factor: Ratio) -> Profile:
    """Return the calibration profile of a host that takes `factor` times as long to launch work."""
    return replace(
        profile,
        host_forward=factor * profile.host_forward,
        host_backward=factor * profile.host_backward,
        host_wait=factor * profile.host_wait,
        host_message=factor * profile.host_message,
        host_collective=factor * profile.host_collective,
        host_gemm=factor * profile.host_gemm,
        host_narrow_gemm=factor * profile.host_narrow_gemm,
        host_sharded=factor * profile.host_sharded,
        host_moe=factor * profile.host_moe,
        host_pass=factor * profile.host_pass,
        host_step=factor * profile.host_step,
    )


def with_graph_launch(profile: Profile) -> Profile:
    """Return the calibration profile with CUDA graphs: one launch per captured pass or step."""
    launch_time = profile.host_forward
    return replace(scale_host_times(profile, 0.0), host_pass=launch_time, host_step=launch_time)


def with_blocking_launch(profile: Profile) -> Profile:
    """Return the calibration profile for a host that synchronizes after every operator.

    Source: apache/mxnet 1.2.0, src/executor/graph_executor.cc. A training graph is split at every
    weight and weight gradient, and the engine synchronizes after each segment. Since 1.5.0,
    segments have 15 operators.
    """
    return replace(
        profile,
        is_blocking=True,
        host_forward=profile.host_wait or profile.host_forward,
        host_backward=profile.host_wait or profile.host_backward,
        maps_host=1.0,
    )


def split_fit_name(name: str) -> tuple[str, str]:
    """Split `LINK.PROTOCOL`, where the link may be `ethernet-2.5` and the protocol is optional."""
    link, _, protocol = name.rpartition(".")
    return (link, protocol) if link and not protocol.isdecimal() else (name, "")
