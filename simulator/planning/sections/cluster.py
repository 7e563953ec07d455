"""The plan's `[cluster]` section and its subsections: nodes, links, GPU types and stragglers.

The parameters of all topologies share `[cluster.network]`. Their defaults, derived from the node
count, are in `planning/network/topology_defaults.py`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Literal, Self

from pydantic import ConfigDict, Field, ModelWrapValidatorHandler, model_validator
from typing_extensions import override

from rehearsal.parsing.toml_section import InvalidValueError, Quantity, Section
from rehearsal.simulator.planning.hardware.topology_file import TopologyFile, load_topology_file
from rehearsal.simulator.planning.sections.network_defaults_from_profile import (
    count_nics,
    count_nics_for_stated_rate,
    find_stated_network,
    has_measured_peer_access,
    load_measured_networks,
)
from rehearsal.simulator.planning.sections.network_value_types import (
    Cable,
    EndpointsParser,
    Multipath,
    NicAttachment,
    NodeTopology,
    RingOrder,
    RingOrderParser,
    Routing,
    Topology,
)
from rehearsal.simulator.planning.sections.own_graphs import (
    OrOwnGraph,
    OwnGraph,
    with_size,
)
from rehearsal.simulator.planning.sections.reference_device import choose_reference_device
from rehearsal.simulator.planning.sections.section import (
    DERIVED,
    DerivingSection,
    PositiveCount,
    SizedSection,
    remove_schema_default,
)
from rehearsal.simulator.planning.sections.slowdowns import SlowdownsSection
from rehearsal.simulator.planning.sections.value_types import MAX_AMOUNT, MAX_DEVICES
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.simulator.profiles.profile_aliases import ProfileName, resolve_profile_alias
from rehearsal.topologies import catalogue
from rehearsal.topologies.bus_bandwidths import BusBandwidths, BusBandwidthsParser
from rehearsal.topologies.catalogue import UnknownHardwareError
from rehearsal.topologies.hardware import MAX_QUEUE_PAIRS, MAX_SOCKETS, Device
from rehearsal.topologies.node_files.node_topology import NodeFileError

_FALLBACK_LINK = "infiniband-hdr"  # to dedicated servers, if the device has no usual network
_SITE_FABRIC_KEYS = frozenset({"ring_step", "bus_bandwidth"})
NIC_KEYS = _SITE_FABRIC_KEYS | {
    "link",
    "nics_per_node",
    "bandwidth",
    "latency",
    "sockets",
    "queue_pairs",
    "window",
}
"""The keys of `[cluster.network]` that describe a node's connection on any topology."""

_MAX_LIST_LENGTH = 65_536
_MAX_SITES = 256  # every two have a link
_Ratio = Annotated[float, Field(gt=0, le=1)]
_NonNegative = Annotated[int, Field(ge=0, le=MAX_DEVICES)]
_Oversubscription = Annotated[float, Field(gt=0, le=MAX_DEVICES)]


class DegradedSection(Section):
    """A full-duplex link that runs below its nominal bandwidth."""

    link: Annotated[Cable, EndpointsParser()] = Field(
        description="The two endpoints of the link, by label or index.",
        examples=[["host 3", "host 4"]],
    )
    factor: _Ratio = Field(
        description="Fraction of the nominal bandwidth that remains.", examples=[0.5]
    )


class NetworkSection(Section):
    """The inter-node network."""

    topology: Annotated[Topology, OrOwnGraph] = Field(
        default="switch",
        description="Network topology (`simulate list topologies`). `switch` is an ideal"
        " non-blocking switch with no shared links. The sizes of the others, such as `leaves` or"
        " `degree`, default to values that fit the number of nodes. Your own graph is a table of"
        " `edges`, or in Python a NetworkX graph or a function of the node count. Hosts are"
        " numbered in the order of your graph's vertices, which are sorted if they are integers."
        " An edge's `bandwidth` is the line rate of the whole cable, over all its NICs, and"
        " messages reach the same share of it as on `link`. Numbers without a unit are B/s and"
        " seconds. Cables are full duplex, so a graph with `directed = true` must list both"
        " directions, whose rates may differ. A saved plan holds only the edges.",
    )
    link: str = Field(
        default_factory=str,  # derived by the cluster; a factory keeps it out of the schema
        description="Link type of each NIC (`simulate list links`). Default: the link that the"
        " calibration profile was measured on, or else the usual link of nodes with this GPU.",
        examples=["infiniband-hdr"],
        json_schema_extra={"catalogue": "links"},
    )
    nics_per_node: PositiveCount = Field(
        default=1,
        description="NICs per node. On a topology graph, every cable of a host has this many NICs."
        " All NICs of a host share its PCIe slots and its TCP limit, and so do the bytes that it"
        " forwards. Default: the number that the calibration profile was measured with. Without"
        " such a profile, a link with RDMA and at least 100 Gbit/s gets the usual number of nodes"
        " with this GPU (`simulate list devices --json`), or up to one per GPU if `bus_bandwidth`"
        " needs them. Any other link gets 1.",
        json_schema_extra=remove_schema_default,
    )
    bandwidth: Annotated[float | None, Quantity("B/s")] = Field(
        default=None,
        description="Bandwidth of one NIC in one direction. Default: the link type's bandwidth.",
    )
    latency: Annotated[float | None, Quantity("s", is_positive=False)] = Field(
        default=None,
        description="Latency of a zero-byte message. Default: the link type's latency. With a"
        " profile that measured small messages, each hop between nodes gets only the part of this"
        " value that exceeds the shortest measured time. If that profile was calibrated with"
        " `--set cluster.network.latency`, that latency becomes the default, and a hop gets the"
        " difference from it. With any other profile, a hop gets the difference from the link"
        " type's latency. Point-to-point sends always take at least this value, because logs do"
        " not measure them.",
    )
    sockets: Annotated[int, Field(ge=1, le=MAX_SOCKETS)] | None = Field(
        default=None,
        description="TCP sockets of each connection: NCCL_SOCKET_NTHREADS × NCCL_NSOCKS_PERTHREAD."
        " Each has its own send buffer, so more of them fill a link with a long latency. NCCL"
        " opens 16 on AWS and 4 on Google Cloud. Default: 1, as NCCL does elsewhere.",
        examples=[16],
    )
    queue_pairs: Annotated[int, Field(ge=1, le=MAX_QUEUE_PAIRS)] | None = Field(
        default=None,
        description="Queue pairs of each RDMA connection: NCCL_IB_QPS_PER_CONNECTION. ECMP hashes"
        ' each one, so more of them load the links more evenly under `multipath = "hashed"`.'
        " Default: 1, as in NCCL.",
        examples=[4],
    )
    window: Annotated[float | None, Quantity("B")] = Field(
        default=None,
        description="Bytes in flight on a long link. Over TCP, it is the send buffer of each"
        " socket. Default: 4 MiB, or no limit if a profile was calibrated on the link. Over RDMA,"
        " it is NCCL_BUFFSIZE, of which a send fills a quarter per channel. Default: enough to"
        " fill the link. The peak memory then counts buffers that hold one round trip, also on"
        " NVLink, of at most 256 MiB each, which is NCCL's limit without GPUDirect RDMA. Within"
        " that limit, an export sets the smallest buffers that come within 2 % of the predicted"
        " time, and states their time and memory.",
        examples=["4 MiB"],
    )
    ring_step: Annotated[float | None, Quantity("s")] = Field(
        default=None,
        description="Shortest time of one step of a ring collective that spans nodes: the time of"
        " a small all-gather ÷ (ranks - 1). Default: the profile's, or that of a tuned fabric.",
        examples=["16 us"],
    )
    bus_bandwidth: Annotated[BusBandwidths | None, BusBandwidthsParser()] = Field(
        default=None,
        description="Bus bandwidth of a large all-reduce as nccl-tests prints it, by the number of"
        " nodes, or one value for all. It is interpolated between counts, and limits all traffic"
        " between nodes. Default: the profile's, or that of a tuned fabric. On a link that NCCL"
        " is known to use badly, it is the rate that was measured there.",
        examples=[{"2": "362 GB/s", "8": "100 GB/s"}],
    )
    hop_latency: Annotated[float, Quantity("s", is_positive=False)] = Field(
        default=0.0, description="Additional latency per hop.", json_schema_extra={"default": "0 s"}
    )
    routing: Routing | None = Field(
        default=None,
        description="Routing algorithm. Default: dimension-order on a torus or mesh,"
        " up-down on tiered topologies, and shortest path otherwise.",
    )
    multipath: Multipath = Field(
        default="split",
        description="How traffic uses equal-cost paths. `split` divides it by their rates, as"
        " adaptive routing or packet spraying does. `hashed` is plain ECMP, which gives each queue"
        " pair or socket one path. `one` sends everything over a single path. NCCL connects two"
        " nodes twice per NIC, and each connection has `queue_pairs` or `sockets` flows. Under"
        " `hashed`, an uplink has the rate of one NIC by default, because faster uplinks would"
        " hide the collisions. A dragonfly and your own graph keep their cables.",
    )
    placement: Annotated[RingOrder, RingOrderParser("a placement", "each node's host")] = Field(
        default="auto",
        description="Hosts of the nodes, and then of dedicated servers: `auto` (chosen by link"
        " load, unless `ring_order` is a list), `rank` (node k on host k), or a list of hosts."
        " `auto` does not search on rails or for over 256 nodes. On rails, a host is a node's"
        " position, counted group by group. `failed`, `degraded` and background traffic name"
        " hosts, whereas `ring_order` and `stragglers` name the job's nodes.",
    )
    spare_hosts: _NonNegative = Field(
        default=0,
        description="Hosts that a topology of default size has besides the nodes, at each site."
        " Default: as many as dedicated parameter servers need.",
        json_schema_extra=remove_schema_default,
    )
    shape: Annotated[tuple[PositiveCount, ...], Field(strict=False)] | None = Field(
        default=None,
        min_length=1,
        max_length=20,
        description="Number of nodes along each dimension (torus, mesh).",
        examples=[[4, 4]],
    )
    dimension: PositiveCount | None = Field(
        default=None, description="Number of dimensions (hypercube)."
    )
    k: PositiveCount | None = Field(
        default=None, description="Ports per switch; must be even (fat-tree)."
    )
    leaves: PositiveCount | None = Field(
        default=None, description="Number of leaf switches (leaf-spine)."
    )
    hosts_per_leaf: PositiveCount | None = Field(
        default=None,
        description="Nodes per leaf switch (leaf-spine, clos, rail-optimized). Default on rails:"
        " at most 32, which fill half of a switch with 64 ports. The last group of rails need not"
        " be full.",
    )
    spines: _NonNegative | None = Field(
        default=None,
        description="Number of spine switches (leaf-spine, rail-optimized). On rails, a message"
        " also crosses a spine if the local GPU on the receiver's rail is outside its process"
        " group. With 0 spines, all nodes form one group, and every message changes rails within"
        " its sender's node.",
    )
    pods: PositiveCount | None = Field(default=None, description="Number of pods (clos).")
    leaves_per_pod: PositiveCount | None = Field(
        default=None, description="Leaf switches per pod (clos)."
    )
    spines_per_pod: PositiveCount | None = Field(
        default=None, description="Spine switches per pod (clos)."
    )
    cores_per_spine: PositiveCount | None = Field(
        default=None,
        description="Core switches above each spine switch, shared by all pods (clos).",
    )
    oversubscription: _Oversubscription | None = Field(
        default=None,
        description="Downlink bandwidth ÷ uplink bandwidth of a leaf switch"
        " (leaf-spine, clos, rail-optimized).",
    )
    core_oversubscription: _Oversubscription | None = Field(
        default=None, description="Downlink bandwidth ÷ uplink bandwidth of a spine switch (clos)."
    )
    groups: PositiveCount | None = Field(
        default=None,
        description="Number of node groups; each group has one leaf switch per rail"
        " (rail-optimized). Default: as many as `hosts_per_leaf` needs. If that is unset too, a"
        " plan with `failed`, `degraded` or `spines = 0` has one group.",
    )
    a: PositiveCount | None = Field(default=None, description="Routers per group (dragonfly).")
    h: PositiveCount | None = Field(
        default=None, description="Global links per router (dragonfly)."
    )
    p: PositiveCount | None = Field(default=None, description="Nodes per router (dragonfly).")
    g: PositiveCount | None = Field(default=None, description="Number of groups (dragonfly).")
    probability: _Ratio | None = Field(
        default=None, description="Probability that a link connects two given nodes (random)."
    )
    degree: PositiveCount | None = Field(
        default=None, description="Links per node (random, random-regular)."
    )
    seed: _NonNegative | None = Field(
        default=None,
        description="Random seed of the graph (random, random-regular), or of the ECMP hash on any"
        " other topology. `--seed` with a value other than 0 also selects one hash, and only"
        " `--seed` does on a random graph. Default: the median of up to 16 draws; hashes are"
        " ranked by the load on the job's busiest links. A job with over 262,144 flows takes the"
        " first hash, and its interval covers no other.",
    )
    file: str | None = Field(
        default=None,
        description="Path of a .json (NetworkX node-link) or .graphml graph, relative"
        " to the plan (topology = file). A vertex may set kind to host or switch. An"
        " edge may set bandwidth (its line rate) and latency, as strings with a unit."
        " GraphML in which no edge has a reverse is read as undirected.",
    )
    failed: Annotated[tuple[Annotated[Cable, EndpointsParser()], ...], Field(strict=False)] = Field(
        default=(),
        max_length=_MAX_LIST_LENGTH,
        description="Failed links, each given by its two endpoints. A link's name must mean the"
        " same in every stored plan. With `failed` or `degraded`, a network therefore has one"
        ' group of rails by default, and the default uplinks of `multipath = "split"` even under'
        " `hashed`. `--explain` gives the resulting sizes. On a random graph, state the `seed` of"
        " the graph whose links you name.",
        examples=[[["host 3", "host 4"]]],
    )
    degraded: Annotated[tuple[DegradedSection, ...], Field(strict=False)] = Field(
        default=(),
        max_length=_MAX_LIST_LENGTH,
        description="Links with reduced bandwidth: { link = [...], factor = 0.5 }.",
    )

    @property
    def names_cables(self) -> bool:
        """Whether the plan names failed or degraded cables, which belong to one graph."""
        return bool(self.failed or self.degraded)

    @property
    def has_own_graph(self) -> bool:
        """Whether the plan or a file lists the edges, which may have their own rates."""
        return self.topology == "file" or isinstance(self.topology, OwnGraph)


class SitesSection(DerivingSection):
    """Several data centres, each with some of the nodes."""

    count: Annotated[int, Field(ge=1, le=_MAX_SITES)] = Field(
        default=DERIVED,
        description="Number of sites, which share `cluster.nodes` equally unless `nodes` lists"
        " their sizes. `[cluster.network]` describes the network of each. Default: the length of"
        " `nodes`.",
        examples=[2],
        json_schema_extra=remove_schema_default,
    )
    nodes: Annotated[tuple[PositiveCount, ...], Field(strict=False)] | None = Field(
        default=None,
        min_length=1,
        max_length=_MAX_SITES,
        description="Number of nodes at each site, in rank order. `cluster.nodes` defaults to"
        " their sum, and an override of it resizes the sites in proportion. Default: equal sites.",
        examples=[[16, 8]],
    )
    bandwidth: Annotated[float, Quantity("B/s")] = Field(
        description="One-way bandwidth between any two sites, shared by all their traffic. To give"
        " each pair of sites its own link, write your own `topology` with a long cable between"
        " their switches.",
        examples=["400 Gbit/s"],
    )
    latency: Annotated[float, Quantity("s", is_positive=False)] = Field(
        description="One-way latency between any two sites: half of the ping time.",
        examples=["10 ms"],
    )

    @override
    def _derive_values(self) -> None:
        """Count the listed sites."""
        if self.count != DERIVED:
            return
        if self.nodes is None:
            hint = "add count = 2 for equal sites, or nodes = [16, 8]"
            raise InvalidValueError("needs the number of sites or their sizes", hint)
        object.__setattr__(self, "count", len(self.nodes))


class NodeSection(Section):
    """The interconnect between the GPUs of one node."""

    topology: NodeTopology = Field(
        default="switch",
        description="Intra-node topology (`simulate list topologies`). `switch` is a"
        " non-blocking switch, such as NVSwitch.",
    )
    pcie: str | None = Field(
        default=None,
        description="Link type between a GPU and its PCIe switch, over which it reaches the NICs."
        " If topology = switch and this is unset, the NICs attach directly to that switch.",
        json_schema_extra={"catalogue": "links"},
    )
    bridge: str | None = Field(
        default=None,
        description="Link type between a PCIe switch and its host bridge. Default: the"
        " same as `pcie`.",
        json_schema_extra={"catalogue": "links"},
    )
    socket: str | None = Field(
        default=None,
        description="Link type between CPU sockets. Default: the same as `bridge`.",
        json_schema_extra={"catalogue": "links"},
    )
    switches: _NonNegative | None = Field(
        default=None,
        description="Number of PCIe switches; 0 attaches the GPUs directly to the host bridges.",
    )
    links: PositiveCount | None = Field(
        default=None, description="NVLinks per GPU: 6 or 4 (hybrid-cube-mesh)."
    )
    nics_on: NicAttachment | None = Field(
        default=None, description="Where the NICs attach: to a PCIe switch or to a CPU socket."
    )


class BackgroundSection(Section):
    """Background traffic on the same network: a single flow or another job."""

    from_: _NonNegative | None = Field(
        default=None, alias="from", description="Source host of the flow, counted from 0."
    )
    to: _NonNegative | None = Field(
        default=None, description="Destination host of the flow, counted from 0."
    )
    rate: Annotated[float | None, Quantity("B/s")] = Field(
        default=None, description="Maximum rate of a continuous flow."
    )
    size: Annotated[float | None, Quantity("B")] = Field(
        default=None, description="Message size of a periodic flow."
    )
    period: Annotated[float | None, Quantity("s")] = Field(
        default=None,
        description="Interval between the messages of a periodic flow; at least 10 us.",
    )
    plan: str | None = Field(
        default=None, description="Path of the other job's plan, relative to this plan."
    )
    first_node: _NonNegative | None = Field(
        default=None,
        description="Index of the other job's first node. Its nodes must not overlap"
        " those of any other job.",
        json_schema_extra=remove_schema_default,
    )


class GroupSection(Section):
    """Consecutive nodes with one GPU type."""

    device: str = Field(
        description="GPU type of these nodes, as for `cluster.device`.",
        examples=["a100-sxm4-80gb"],
        json_schema_extra={"catalogue": "devices"},
    )
    nodes: Annotated[int, Field(ge=0, le=MAX_DEVICES)] = Field(
        description="Number of these nodes. With 0, the group is not part of the job.",
        examples=[2],
    )
    price: Annotated[float, Field(ge=0, le=MAX_AMOUNT)] | None = Field(
        default=None,
        description="Price in US dollars per GPU-hour of these nodes. Default: that of `[run]`,"
        " or else the catalogue's.",
        examples=[1.2],
    )


def list_group_devices(groups: object) -> list[str]:
    """Return the devices of the groups that have nodes, in a list that may be invalid."""
    if not isinstance(groups, list | tuple):
        return []
    tables = [dict(group) for group in groups if isinstance(group, Mapping | GroupSection)]
    with_nodes = [table for table in tables if table.get("nodes")]
    names = (table.get("device") for table in with_nodes or tables)
    return [name for name in names if isinstance(name, str)]


def find_first_device(groups: object) -> str | None:
    """Return the first of `list_group_devices`, if any."""
    return next(iter(list_group_devices(groups)), None)


def _find_reference_device(cluster: Mapping[str, Any]) -> str:
    """Return the `device` of a table with groups, which may be invalid."""
    names = list_group_devices(cluster["groups"]) or [""]
    if len(names) == 1 or cluster.get("topology_file"):  # the file describes the first group
        return names[0]
    profile = cluster.get("profile")
    profile_name = resolve_profile_alias(profile) if isinstance(profile, str) else None
    return choose_reference_device(names, profile_name)


class StragglerSection(Section):
    """Nodes that are slower than the rest or have a different GPU type."""

    nodes: tuple[_NonNegative, ...] | None = Field(
        default=None,
        strict=False,
        min_length=1,
        description="Indices of these nodes, counted from 0.",
        examples=[[3]],
    )
    share: _Ratio | None = Field(
        default=None,
        description="Fraction of all nodes that are stragglers (at least one node),"
        " instead of `nodes`.",
        examples=[0.03125],
    )
    slowdown: Annotated[float, Field(ge=1, le=MAX_DEVICES)] = Field(
        default=1.0,
        description="Time of the kernels and host work of these nodes, relative to a normal node."
        " Communication is not slowed.",
    )
    device: str | None = Field(
        default=None,
        description="GPU type of these nodes (`simulate list devices`); `[[cluster.groups]]` says"
        " the same by node counts. Default: that of their group, or `cluster.device`.",
        json_schema_extra={"catalogue": "devices"},
    )


class PauseSection(Section):
    """Random stalls that affect each node, such as host-side pauses."""

    every: Annotated[float, Quantity("s")] = Field(
        description="Mean interval between two pauses of one node.", examples=["10 min"]
    )
    lasts: Annotated[float, Quantity("s")] = Field(
        description="Duration of each pause.", examples=["2 s"]
    )


def count_filled_nodes(num_gpus: int, node_size: int) -> int:
    """Return the number of whole nodes that some GPUs fill, or 1 if they are part of one node."""
    return max(num_gpus // node_size, 1)


def _require_device_or_groups(schema: dict[str, Any]) -> None:
    del schema["required"]
    schema["anyOf"] = [{"required": ["device"]}, {"required": ["groups"]}]


class ClusterSection(SizedSection):
    """The hardware that the plan runs on."""

    model_config = ConfigDict(json_schema_extra=_require_device_or_groups)

    device: str = Field(
        description="GPU or other accelerator (`simulate list devices`), or the path of a device"
        " file (a data sheet or the output of `simulate calibrate`), relative to the plan. For"
        " several GPU types, write `[[cluster.groups]]` instead.",
        examples=["a100-sxm4-80gb"],
        json_schema_extra={"catalogue": "devices"},
    )
    nodes: PositiveCount = Field(default=1, description="Number of nodes.")
    gpus_per_node: PositiveCount = Field(
        default=1, description="GPUs per node, or CPUs or TPUs if `device` names one."
    )
    gpus: PositiveCount | None = Field(
        default=None,
        description="Size of the job in GPUs, instead of `nodes`. It fills one node first, up to"
        " `gpus_per_node`, and then adds whole nodes. An override of `gpus` or `nodes` replaces"
        " the other one. Default: all GPUs of the nodes.",
        examples=[16],
    )
    nvlink_domain: PositiveCount | None = Field(
        default=None,
        description="GPUs of the job that share one NVLink domain across consecutive nodes, such"
        " as 64 of the 72 in an NVL72 rack. Set it to `gpus_per_node` if NVLink ends at the node."
        " Default: one node; for GB200 and GB300 nodes of 2 to 4 GPUs, equal shares of racks of 72"
        " GPUs. NVLink ends at the node with a background job or a graph in `[cluster.node]`, and"
        " for the exchanges of a relaxed scheme on a topology graph, across sites or on unequal"
        " nodes. In those plans, write each domain as one large node.",
        examples=[64],
    )
    cores: PositiveCount | None = Field(
        default=None,
        description="Number of CPU cores or SMs of each device that are used for"
        " compute. Default: all.",
    )
    fabric: str | None = Field(
        default=None,
        description="Link type between the GPUs of a node, such as NVLink (`simulate"
        " list links`). Default: the usual interconnect of this GPU.",
        json_schema_extra={"catalogue": "links"},
    )
    topology_file: str | None = Field(
        default=None,
        description="Path of a node description, relative to the plan: the output of"
        " `nvidia-smi topo -m` or an NCCL_TOPO_DUMP_FILE. It supplies the GPU count,"
        " NIC count and links that the plan does not set.",
        examples=["topo.txt"],
    )
    node: NodeSection | None = Field(
        default=None, description="Intra-node topology. Default: a non-blocking switch."
    )
    network: NetworkSection | None = Field(
        default=None,
        description="Inter-node network. Default: a non-blocking switch, with the usual"
        " NICs of nodes with this GPU.",
    )
    sites: SitesSection | None = Field(
        default=None, description="Data centres and the links between them. Default: one site."
    )
    groups: Annotated[tuple[GroupSection, ...], Field(strict=False)] = Field(
        default=(),
        max_length=_MAX_LIST_LENGTH,
        description="The nodes of each GPU type in rank order, instead of `device` and `nodes`."
        " The first group with nodes sets the default link. An override of `device` replaces"
        " the groups, and one of `nodes` or `gpus` resizes them in proportion. Each GPU type uses"
        " its own calibration profile. `topology_file`, `[device_step]` and `[stage_times]`"
        " describe the first group, and the times of the other types are scaled by their estimated"
        " speed. Under a relaxed scheme, compression and the outer step are timed on the median"
        " worker's GPU.",
    )
    stragglers: Annotated[tuple[StragglerSection, ...], Field(strict=False)] = Field(
        default=(),
        max_length=_MAX_LIST_LENGTH,
        description="Nodes that are slower than the rest or have a different GPU type.",
    )
    jitter: Annotated[float, Field(ge=0, le=10)] = Field(
        default=0.0,
        description="Random step-to-step variation of each node's step time: standard"
        " deviation ÷ mean (log-normal).",
    )
    pauses: PauseSection | None = Field(
        default=None, description="Random stalls of each node. Default: none."
    )
    slowdowns: SlowdownsSection | None = Field(
        default=None,
        description="Components that take longer than the profile says, or less long. Default:"
        " none.",
    )
    read_rate: Annotated[float, Field(gt=0, allow_inf_nan=False)] | None = Field(
        default=None,
        description="Data loader throughput per node, in samples per second; loading"
        " overlaps with training. Default: data loading is never the bottleneck.",
    )
    nvls: bool = Field(
        default=True,
        description="Whether NCCL may use in-switch reduction within a node (NVLS). Set"
        " false for NCCL_NVLS_ENABLE=0.",
    )
    peer_to_peer: bool | None = Field(
        default=None,
        description="Whether the GPUs of a node have peer-to-peer access. Set false for"
        " NCCL_P2P_DISABLE=1, which stages transfers through host memory. Default: what"
        " the GPU supports; GeForce cards since 2018 have no P2P over PCIe, nor has the usual host"
        " of T4, unless the profile was measured with it.",
    )
    backend: Literal["open-mpi", "mpich"] | None = Field(
        default=None,
        description="MPI library that runs the collectives and selects their"
        " algorithms. MPI reduces GPU tensors on the host, as Horovod does when built"
        " without NCCL. Default: the device's own backend (NCCL, RCCL or Gloo).",
    )
    shared_cores: PositiveCount | None = Field(
        default=None,
        description="Number of CPU cores shared by all ranks when they run on one"
        " machine (event engine). Kernels are time-sliced when they outnumber the"
        " cores, and compete with communication if the profile gives its CPU cost."
        " Default: each device has its own compute resources.",
    )
    background: Annotated[tuple[BackgroundSection, ...], Field(strict=False)] = Field(
        default=(),
        max_length=_MAX_LIST_LENGTH,
        description="Background traffic on the same network.",
    )
    profile: ProfileName | None = Field(
        default=None,
        description="Calibration profile: the constants that say how fast kernels and links are in"
        " practice. It is a name from `simulate list profiles`, or the path of a file written by"
        " `simulate calibrate`, relative to the plan. Default: the device's profile.",
        json_schema_extra={"catalogue": "profiles"},
    )

    @model_validator(mode="wrap")
    @classmethod
    def _take_device_from_groups(cls, data: Any, validate: ModelWrapValidatorHandler[Self]) -> Self:
        # `device` is required, so that a plan with neither key is told that it is missing.
        if not isinstance(data, Mapping) or "device" in data or not data.get("groups"):
            return validate(data)
        cluster = validate({**data, "device": _find_reference_device(data)})
        cluster.model_fields_set.discard("device")
        return cluster

    @override
    def _derive_values(self) -> None:
        """Derive the size, and fill in the unset links from the topology file or the device."""
        try:
            topology = self.read_topology_file(is_whole=True)
        except (UnknownHardwareError, NodeFileError):
            topology = None  # validation reports it
        # Bypassing the frozen model is safe: no caller has seen the instance yet.
        if self.sites and self.sites.nodes and "nodes" not in self.model_fields_set:
            object.__setattr__(self, "nodes", sum(self.sites.nodes))
        if self.groups and "nodes" not in self.model_fields_set:
            object.__setattr__(self, "nodes", max(self.num_group_nodes, 1))
        if topology and "gpus_per_node" not in self.model_fields_set:
            object.__setattr__(self, "gpus_per_node", topology.node_topology.num_devices)
        if self.gpus is not None:
            self._fill_nodes(self.gpus)
        if topology and self.is_partial_node:
            topology = self.read_topology_file()
        if topology:
            object.__setattr__(self, "fabric", topology.fabric)
            if self.node is None and not topology.is_uniform:
                object.__setattr__(self, "node", NodeSection())
        self._apply_default_links()
        if topology and topology.num_nics and self.network:
            self._apply_file_nics(self.network, topology)
        object.__setattr__(self, "network", self.with_sized_graph().network)

    def _fill_nodes(self, num_gpus: int) -> None:
        """Derive the nodes that `gpus` occupies. Validation reports a count that fills none."""
        node_size = self.gpus_per_node
        has_site_sizes = self.sites is not None and self.sites.nodes is not None
        if "nodes" not in self.model_fields_set and not has_site_sizes and not self.groups:
            object.__setattr__(self, "nodes", count_filled_nodes(num_gpus, node_size))
        if num_gpus < node_size and self.nodes == 1:
            self._written_sizes = {"gpus_per_node": node_size}
            object.__setattr__(self, "gpus_per_node", num_gpus)

    @property
    def node_size(self) -> int:
        """GPUs that a node has. A job within one node uses only `gpus_per_node` of them."""
        return int(self.written_sizes.get("gpus_per_node", self.gpus_per_node))

    @property
    def is_partial_node(self) -> bool:
        """Whether `gpus` leaves some GPUs of the job's only node idle."""
        return self.gpus is not None and self.gpus_per_node < self.node_size

    def with_sized_graph(self) -> Self:
        """Return the cluster with a graph function applied to the hosts of its largest site."""
        network = self.network
        sites = self.sites
        if network is None or not isinstance(network.topology, OwnGraph):
            return self
        num_nodes = max(sites.nodes or [self.nodes // sites.count]) if sites else self.nodes
        num_spare_hosts = network.spare_hosts if self.nodes > 1 else 0
        graph = with_size(network.topology, num_nodes + num_spare_hosts)
        return self.with_derived(network=network.with_derived(topology=graph))

    def read_topology_file(self, *, is_whole: bool = False) -> TopologyFile | None:
        """Read the topology file, or return None if the plan names none.

        Args:
            is_whole: Whether to include the GPUs that the job leaves idle, which are the last ones.

        Raises:
            UnknownHardwareError: If the device or link is not in the catalogue.
            NodeFileError: If the file does not describe a node of this device.
        """
        if self.topology_file is None:
            return None
        num_gpus = self.gpus_per_node if self.is_partial_node and not is_whole else None
        return load_topology_file(self.topology_file, self.device, self.fabric, num_gpus)

    def _apply_file_nics(self, network: NetworkSection, topology: TopologyFile) -> None:
        """Take the NIC settings that the plan does not set from the topology file."""
        values: dict[str, object] = {}
        if "network" not in self.model_fields_set or network.model_fields_set <= _SITE_FABRIC_KEYS:
            values = {"nics_per_node": topology.num_nics}
            if bandwidth := topology.nic_bandwidth_override(network.link):
                values["bandwidth"] = bandwidth
        elif "nics_per_node" not in network.model_fields_set:
            values = {"nics_per_node": topology.num_nics}
        object.__setattr__(self, "network", network.model_copy(update=values))

    def _apply_default_links(self) -> None:
        """Use the device's default fabric and network where the plan needs them."""
        num_linked_devices = max(self.gpus_per_node, self.nvlink_domain or 1)
        needs_fabric = self.fabric is None and num_linked_devices > 1
        network = self.network
        if not (num_linked_devices > 1 or network or self.nodes > 1):
            return
        try:
            device, *others = self.list_devices()
        except UnknownHardwareError:
            return  # validation reports it, with all other errors
        if needs_fabric and device.fabric:
            object.__setattr__(self, "fabric", device.fabric)
        if self.peer_to_peer is None and has_measured_peer_access(self.profile, device):
            object.__setattr__(self, "peer_to_peer", True)
        measured = find_stated_network(load_measured_networks(self.profile, device, *others))
        first = load_device(self.first_device) if others else device
        link = measured.link if measured else first.network
        if link and network is None and self.nodes > 1:
            network = NetworkSection(link=link)
        elif link and network and "link" not in network.model_fields_set:
            network = network.with_derived(link=link)
        else:
            measured = None
        if measured and network and "bandwidth" not in network.model_fields_set:
            network = network.with_derived(bandwidth=measured.bandwidth)
        object.__setattr__(self, "network", network)
        object.__setattr__(self, "network", self.with_default_nics().network)

    def with_default_network(self) -> Self:
        """Return a single node with the NICs that it would have among others."""
        try:
            link = load_device(self.first_device).network or _FALLBACK_LINK
        except UnknownHardwareError:
            return self  # validation reports it
        cluster = self.with_derived(network=NetworkSection(link=link))
        cluster._derive_values()  # noqa: SLF001 - same class
        return cluster

    def with_default_nics(self) -> Self:
        """Return the cluster with the default number of NICs, unless the plan states one."""
        network = self.network
        if network is None or "nics_per_node" in network.model_fields_set:
            return self
        try:
            devices = self.list_devices()
            link = catalogue.get_link(network.link)
        except UnknownHardwareError:
            return self  # validation reports it
        measured = load_measured_networks(self.profile, *devices)
        num_nics = count_nics(measured, devices, self.gpus_per_node, link, network.bandwidth)
        is_count_known = any(each.is_nic_count_stated for each in measured)
        # The bus bandwidth of an NVLink domain is that of all its nodes.
        rack_size = min(device.nvlink_domain for device in devices)
        has_domains = self.nvlink_domain or rack_size > self.gpus_per_node
        if network.bus_bandwidth and not (is_count_known or has_domains):
            rate = max(bandwidth for _, bandwidth in network.bus_bandwidth)
            num_nics = count_nics_for_stated_rate(
                num_nics, rate, self.gpus_per_node, link, network.bandwidth
            )
        return self.model_copy(update={"network": network.with_derived(nics_per_node=num_nics)})

    def with_reference(self, name: str) -> Self:
        """Return the cluster with another of its GPU types as `device`, on the same network.

        The links within a node become that type's, unless the plan states them for all types.
        """
        device = load_device(name)
        values: dict[str, Any] = {"device": name}
        if self.fabric and "fabric" not in self.model_fields_set:
            values["fabric"] = device.fabric or self.fabric
        if self.fabric and "peer_to_peer" not in self.model_fields_set:
            values["peer_to_peer"] = has_measured_peer_access(self.profile, device) or None
        return self.with_derived(**values)

    def list_devices(self) -> list[Device]:
        """Return `device`, and then the other GPU types that the plan names, by name.

        Raises:
            UnknownHardwareError: If one is not in the catalogue.
        """
        device = load_device(self.device)
        if not (self.groups or self.stragglers):
            return [device]
        names = [group.device for group in self.groups if group.nodes]
        names += [straggler.device for straggler in self.stragglers if straggler.device]
        by_name = {each.name: each for each in map(load_device, names)}
        return [device, *(by_name[name] for name in sorted(by_name) if name != device.name)]

    @property
    def first_device(self) -> str:
        """The GPU type of the first group, or of a cluster without groups."""
        return find_first_device(self.groups) or self.device

    @property
    def num_devices(self) -> int:
        """Total number of devices in the cluster."""
        return self.nodes * self.gpus_per_node

    @property
    def num_group_nodes(self) -> int:
        """Total number of nodes in `groups`."""
        return sum(group.nodes for group in self.groups)

    @property
    def has_unequal_nodes(self) -> bool:
        """Whether the plan has stragglers, or groups of several GPU types."""
        if self.stragglers or not self.groups:
            return bool(self.stragglers)
        names = {group.device for group in self.groups if group.nodes}
        return len({catalogue.resolve_device_name(name) for name in names}) > 1

    @property
    def has_uneven_nodes(self) -> bool:
        """Whether nodes differ in step time: by GPU type, stragglers, jitter or pauses."""
        return bool(self.jitter or self.pauses) or self.has_unequal_nodes

    @property
    def has_graph(self) -> bool:
        """Whether the plan sets an inter-node or intra-node topology, or several sites."""
        if self.sites is not None and self.sites.count > 1:
            return True
        has_network_graph = self.network is not None and self.network.topology != "switch"
        return self.node is not None or (has_network_graph and self.nodes > 1)
