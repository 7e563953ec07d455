"""The tables of a plan that describe the machine: nodes, and what joins them.

A family's parameters stand in `[cluster.network]` beside its name; which of them it
takes, and what follows from the nodes where one is left out, is in
`plans/graph_defaults.py`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Literal

from pydantic import Field
from typing_extensions import override

from rehearsal.simulator.planning.node_file import read_node_file
from rehearsal.simulator.planning.tables.network_value_types import (
    AdaptersOn,
    Cable,
    Ends,
    Multipath,
    NodeTopology,
    Routing,
    Topology,
)
from rehearsal.simulator.planning.tables.section import (
    Degree,
    Section,
    SettledSection,
    without_default,
)
from rehearsal.simulator.planning.tables.value_types import MAX_DEVICES, Quantity
from rehearsal.topologies import catalogue
from rehearsal.topologies.device_file import UnknownName
from rehearsal.topologies.node_files.inside import NodeFileError

if TYPE_CHECKING:
    from typing import Self

    from rehearsal.simulator.planning.node_file import NodeFile

_MAX_LISTED = 65_536
_Ratio = Annotated[float, Field(gt=0, le=1)]
_Oversubscription = Annotated[float, Field(gt=0, le=MAX_DEVICES)]


class DegradedSection(Section):
    """A cable that gives less than it should, both ways."""

    link: Annotated[Cable, Ends()] = Field(
        description="Its two ends, by label or number.",
        examples=[["host 3", "host 4"]],
    )
    factor: _Ratio = Field(
        description="Of its bandwidth that is left, up to 1.", examples=[0.5]
    )


class NetworkSection(Section):
    """What joins the nodes."""

    topology: Topology = Field(
        default="switch",
        description="A family of graphs (`simulate list topologies`); `switch` is a"
        " non-blocking switch on which nothing is shared.",
    )
    link: str = Field(
        description="Link of one adapter (`simulate list links`).",
        examples=["infiniband-hdr"],
        json_schema_extra={"catalogue": "links"},
    )
    adapters_per_node: Degree = Field(
        default=1, description="Network adapters of a node."
    )
    bandwidth: Annotated[float | None, Quantity("B/s")] = Field(
        default=None,
        description="Of one adapter and direction; replaces the link's own.",
    )
    latency: Annotated[float | None, Quantity("s", is_positive=False)] = Field(
        default=None, description="Of an empty message; replaces the link's own."
    )
    hop_latency: Annotated[float, Quantity("s", is_positive=False)] = Field(
        default=0.0,
        description="What each link on the way adds to a message's latency.",
        json_schema_extra={"default": "0 s"},
    )
    routing: Routing | None = Field(
        default=None,
        description="Which paths are taken; left out, what such hardware does:"
        " dimension-order on grids, up-down on tiers, else shortest.",
    )
    multipath: Multipath = Field(
        default="split",
        description="How equal paths are used: split evenly, one by a hash of the"
        " pair (ECMP), or one.",
    )
    shape: Annotated[tuple[Degree, ...], Field(strict=False)] | None = Field(
        default=None,
        min_length=1,
        max_length=20,
        description="Nodes along each dimension (torus, mesh).",
        examples=[[4, 4]],
    )
    dimension: Degree | None = Field(
        default=None, description="Dimensions of a hypercube."
    )
    k: Degree | None = Field(
        default=None, description="Ports of a switch, even (fat-tree)."
    )
    leaves: Degree | None = Field(
        default=None, description="Switches with nodes (leaf-spine)."
    )
    hosts_per_leaf: Degree | None = Field(
        default=None, description="Nodes on each leaf (leaf-spine, clos)."
    )
    spines: Annotated[int, Field(ge=0, le=MAX_DEVICES)] | None = Field(
        default=None, description="Switches above the leaves (leaf-spine, rails)."
    )
    pods: Degree | None = Field(
        default=None, description="Groups of leaves and spines (clos)."
    )
    leaves_per_pod: Degree | None = Field(
        default=None, description="Switches with nodes in a pod (clos)."
    )
    spines_per_pod: Degree | None = Field(
        default=None, description="Switches above the leaves of a pod (clos)."
    )
    cores_per_spine: Degree | None = Field(
        default=None, description="Cores above each spine, shared by pods (clos)."
    )
    oversubscription: _Oversubscription | None = Field(
        default=None,
        description="Downlink ÷ uplink of a leaf (leaf-spine, clos, rails).",
    )
    core_oversubscription: _Oversubscription | None = Field(
        default=None, description="Downlink ÷ uplink of a spine (clos)."
    )
    groups: Degree | None = Field(
        default=None, description="Of servers, each with a leaf a rail (rails)."
    )
    a: Degree | None = Field(
        default=None, description="Routers in a group (dragonfly)."
    )
    h: Degree | None = Field(
        default=None, description="Global ports of a router (dragonfly)."
    )
    p: Degree | None = Field(default=None, description="Nodes on a router (dragonfly).")
    g: Degree | None = Field(default=None, description="Groups (dragonfly).")
    probability: _Ratio | None = Field(
        default=None, description="That two nodes are joined (random)."
    )
    degree: Degree | None = Field(
        default=None, description="Cables of each node (random, random-regular)."
    )
    seed: Annotated[int, Field(ge=0, le=MAX_DEVICES)] | None = Field(
        default=None, description="Of the sample (random, random-regular)."
    )
    file: str | None = Field(
        default=None,
        description="Graph in a .json (NetworkX node-link) or .graphml file, relative"
        " to the plan's folder (file). A node may say kind, host or switch; an edge,"
        " bandwidth and latency, as text with a unit.",
    )
    failed: Annotated[tuple[Annotated[Cable, Ends()], ...], Field(strict=False)] = (
        Field(
            default=(),
            max_length=_MAX_LISTED,
            description="Cables that carry nothing, each by its two ends.",
            examples=[[["host 3", "host 4"]]],
        )
    )
    degraded: Annotated[tuple[DegradedSection, ...], Field(strict=False)] = Field(
        default=(),
        max_length=_MAX_LISTED,
        description="Cables that give less: { link = [...], factor = 0.5 }.",
    )


class NodeSection(Section):
    """What joins the devices inside a node."""

    topology: NodeTopology = Field(
        default="switch",
        description="Graph inside a node (`simulate list topologies`); `switch` is"
        " non-blocking.",
    )
    pcie: str | None = Field(
        default=None,
        description="Link of a device to its PCIe switch, over which it reaches the"
        " adapters; on a switch without it, adapters are on that switch.",
        json_schema_extra={"catalogue": "links"},
    )
    bridge: str | None = Field(
        default=None,
        description="Link of a PCIe switch to its host bridge; left out, a device's.",
        json_schema_extra={"catalogue": "links"},
    )
    socket: str | None = Field(
        default=None,
        description="Link between the sockets; left out, as that to the bridge.",
        json_schema_extra={"catalogue": "links"},
    )
    switches: Annotated[int, Field(ge=0, le=MAX_DEVICES)] | None = Field(
        default=None, description="PCIe switches; 0 puts devices on the host bridges."
    )
    links: Degree | None = Field(
        default=None, description="Of a device to others: 6 or 4 (hybrid-cube-mesh)."
    )
    adapters_on: AdaptersOn | None = Field(
        default=None, description="What adapters hang on: a PCIe switch, or a socket."
    )


class BackgroundSection(Section):
    """Cross traffic on the same network: a flow, or another job."""

    from_: Annotated[int, Field(ge=0, le=MAX_DEVICES)] | None = Field(
        default=None, alias="from", description="Node that sends, from 0."
    )
    to: Annotated[int, Field(ge=0, le=MAX_DEVICES)] | None = Field(
        default=None, description="Node that receives, from 0."
    )
    rate: Annotated[float | None, Quantity("B/s")] = Field(
        default=None, description="Of a steady flow, at most."
    )
    size: Annotated[float | None, Quantity("B")] = Field(
        default=None, description="Of a message that is sent again and again."
    )
    period: Annotated[float | None, Quantity("s")] = Field(
        default=None, description="From one message to the next, at least 10 us."
    )
    plan: str | None = Field(
        default=None,
        description="Plan of another job, relative to this plan's folder.",
    )
    first_node: Annotated[int, Field(ge=0, le=MAX_DEVICES)] | None = Field(
        default=None,
        description="First of the other job's nodes, from 0; all of them free.",
        json_schema_extra=without_default,
    )


class StragglerSection(Section):
    """Nodes that are slower than the others, or have other devices."""

    nodes: tuple[Annotated[int, Field(ge=0, le=MAX_DEVICES)], ...] | None = Field(
        default=None,
        strict=False,
        min_length=1,
        description="Their numbers, from 0.",
        examples=[[3]],
    )
    share: _Ratio | None = Field(
        default=None,
        description="Of all nodes, if their numbers do not matter; at least one.",
        examples=[0.03125],
    )
    slowdown: Annotated[float, Field(ge=1, le=MAX_DEVICES)] = Field(
        default=1.0,
        description="Time of their steps over that of the others, messages apart.",
    )
    device: str | None = Field(
        default=None,
        description="Accelerator that they have instead (`simulate list devices`).",
        json_schema_extra={"catalogue": "devices"},
    )


class PauseSection(Section):
    """Pauses that come to every node at random, such as those of its host."""

    every: Annotated[float, Quantity("s")] = Field(
        description="From one pause of a node to its next, on average.",
        examples=["10 min"],
    )
    lasts: Annotated[float, Quantity("s")] = Field(
        description="Of each pause.", examples=["2 s"]
    )


class ClusterSection(SettledSection):
    """The hardware that the plan runs on."""

    device: str = Field(
        description="The accelerator (`simulate list devices`), or a file with"
        " a data sheet or from `simulate calibrate`, relative to this plan's folder.",
        examples=["a100-sxm4-80gb"],
        json_schema_extra={"catalogue": "devices"},
    )
    nodes: Degree = Field(default=1, description="Hosts.")
    devices_per_node: Degree = Field(default=1, description="Accelerators in a host.")
    cores: Degree | None = Field(
        default=None,
        description="Cores, or multiprocessors, of each device that compute; left out,"
        " all.",
    )
    fabric: str | None = Field(
        default=None,
        description="Link between the devices of a node (`simulate list links`);"
        " left out, that which nodes of the device usually have.",
        json_schema_extra={"catalogue": "links"},
    )
    topology_file: str | None = Field(
        default=None,
        description="What is inside each node, as `nvidia-smi topo -m` prints it or"
        " NCCL writes it to NCCL_TOPO_DUMP_FILE, relative to this plan's folder;"
        " devices, adapters and links that the plan leaves out are those of the file.",
        examples=["topo.txt"],
    )
    node: NodeSection | None = Field(
        default=None,
        description="Graph inside a node; left out, a non-blocking switch.",
    )
    network: NetworkSection | None = Field(
        default=None,
        description="Link between nodes; left out, a switch and the adapters that"
        " nodes of the device usually have.",
    )
    stragglers: Annotated[tuple[StragglerSection, ...], Field(strict=False)] = Field(
        default=(),
        max_length=_MAX_LISTED,
        description="Nodes that are unlike the others.",
    )
    jitter: Annotated[float, Field(ge=0, le=10)] = Field(
        default=0.0,
        description="Standard deviation of the times that a node needs for the same"
        " step, over their mean (log-normal).",
    )
    pauses: PauseSection | None = Field(
        default=None, description="Pauses at random; left out, there are none."
    )
    read_rate: Annotated[float, Field(gt=0, allow_inf_nan=False)] | None = Field(
        default=None,
        description="Samples that a node reads and decodes in a second, beside its"
        " steps; left out, no step waits for them.",
    )
    switch_sums: bool = Field(
        default=True,
        description="Whether switches inside a node may add what devices send (NVLS);"
        " false where a cluster sets NCCL_NVLS_ENABLE=0.",
    )
    peer_to_peer: bool | None = Field(
        default=None,
        description="Whether devices of a node reach each other's memory; false where"
        " NCCL_P2P_DISABLE=1 is set, so that they exchange through their host's. Left"
        " out, what the device can: GeForce cards since 2018 cannot over PCIe.",
    )
    backend: Literal["open-mpi", "mpich"] | None = Field(
        default=None,
        description="Library that runs collectives, which chooses their algorithms;"
        " left out, that of the devices: NCCL, RCCL or gloo. Between GPUs, MPI copies"
        " to hosts and adds there, as Horovod does that was built without NCCL.",
    )
    shared_cores: Degree | None = Field(
        default=None,
        description="Cores of one machine on which all devices are threads, so that"
        " more kernels at once than cores take turns, and lack what messages need"
        " where a profile says it (event engine); left out, a device shares nothing of"
        " what it computes with.",
    )
    background: Annotated[tuple[BackgroundSection, ...], Field(strict=False)] = Field(
        default=(),
        max_length=_MAX_LISTED,
        description="Cross traffic on the same network.",
    )
    profile: str | None = Field(
        default=None,
        description="Measured constants to price with (`simulate list profiles`), or"
        " a file of `simulate calibrate`, relative to this plan's folder;"
        " left out, those of the device.",
        json_schema_extra={"catalogue": "profiles"},
    )

    @override
    def _settle(self) -> None:
        """Settle what joins devices and nodes where the plan does not say it."""
        file = self._readable_file()
        # The record is frozen for everyone else; nobody has seen it yet.
        if file:
            if "devices_per_node" not in self.model_fields_set:
                object.__setattr__(self, "devices_per_node", file.inside.devices)
            object.__setattr__(self, "fabric", file.fabric)
            if self.node is None and not file.is_switch:
                object.__setattr__(self, "node", NodeSection())
        self._take_usual_links()
        if file and file.adapters and self.network:
            self._take_adapters(self.network, file)

    def _readable_file(self) -> NodeFile | None:
        """What the file of a node says; None also where the rules refuse it."""
        if self.topology_file is None:
            return None
        try:
            return self.read_topology_file()
        except (UnknownName, NodeFileError):
            return None

    def read_topology_file(self) -> NodeFile | None:
        """What the file of a node says; None without such a file.

        Raises:
            UnknownName: there is no such device or link.
            NodeFileError: the file says nothing of a node of such devices.
        """
        if self.topology_file is None:
            return None
        return read_node_file(self.topology_file, self.device, self.fabric)

    def _take_adapters(self, network: NetworkSection, file: NodeFile) -> None:
        """Take the adapters of a node from its file, as far as the plan names none."""
        values: dict[str, object] = {}
        if "network" not in self.model_fields_set:
            values = {"adapters_per_node": file.adapters}
            if speed := file.speed_beside(network.link):
                values["bandwidth"] = speed
        elif "adapters_per_node" not in network.model_fields_set:
            values = {"adapters_per_node": file.adapters}
        object.__setattr__(self, "network", network.model_copy(update=values))

    def _take_usual_links(self) -> None:
        """Give several devices or nodes the links that such ones usually have."""
        needs_fabric = self.fabric is None and self.devices_per_node > 1
        needs_network = self.network is None and self.nodes > 1
        if needs_fabric or needs_network:
            try:
                device = catalogue.device(self.device)
            except UnknownName:
                return  # which the rules refuse, with all that is wrong
            if needs_fabric and device.fabric:
                object.__setattr__(self, "fabric", device.fabric)
            if needs_network and device.network:
                adapters = round(device.adapters_per_device * self.devices_per_node)
                usual = NetworkSection(
                    link=device.network, adapters_per_node=max(adapters, 1)
                )
                object.__setattr__(self, "network", usual)

    def with_usual_adapters(self) -> Self:
        """A cluster with an adapter for each device, if the plan names only their link.

        So it is in nodes that are sold with one for each; adapters of TCP and those of
        which the plan gives the rate are taken to be single ones. The number still
        counts as left out.
        """
        network = self.network
        if (
            network is None
            or self.topology_file is not None
            or {"adapters_per_node", "bandwidth"} & network.model_fields_set
        ):
            return self
        try:
            device, link = catalogue.device(self.device), catalogue.link(network.link)
        except UnknownName:
            return self  # which the rules refuse
        is_usual = device.network and device.adapters_per_device == 1
        if not is_usual or link.kind not in {"infiniband", "rdma"}:
            return self
        usual = network.with_derived(adapters_per_node=self.devices_per_node)
        return self.model_copy(update={"network": usual})

    @property
    def num_devices(self) -> int:
        """Accelerators in all nodes [1]."""
        return self.nodes * self.devices_per_node

    @property
    def is_uneven(self) -> bool:
        """Whether nodes need unlike times for the same step."""
        return bool(self.stragglers or self.jitter or self.pauses)

    @property
    def has_graph(self) -> bool:
        """Whether the plan names a graph, between its nodes or inside them."""
        between = self.network is not None and self.network.topology != "switch"
        return self.node is not None or (between and self.nodes > 1)
