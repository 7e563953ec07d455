"""The table of a plan on how replicas agree on the weights.

`schemes.py` says which schemes have a key; every other scheme refuses it.
"""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from rehearsal.simulator.planning.tables.network_value_types import Order, RingOrder
from rehearsal.simulator.planning.tables.schemes import SPECS, Scheme, SchemeSpec
from rehearsal.simulator.planning.tables.section import Degree, Section
from rehearsal.simulator.planning.tables.value_types import (
    MAX_DEVICES,
    MAX_LAYERS,
    Algorithm,
    Centre,
    Compression,
    Exchange,
    Neighbors,
    Payload,
    Pull,
    Quantity,
    SumPlace,
    Writes,
)

_Steps = Annotated[int, Field(ge=1, le=MAX_LAYERS)]
_MAX_ROUNDS = 1000  # each of them is simulated


class SynchronizationSection(Section):
    """How replicas agree on the weights."""

    scheme: Scheme = Field(
        default="all-reduce",
        description="Who waits for whom (`simulate list schemes`): gradients summed"
        " among replicas in every step, or pushed to parameter servers that wait for"
        " all; in the others workers go on with weights that differ.",
    )
    workers: Degree | None = Field(
        default=None,
        description="Groups of neighbouring replicas that sum their gradients in every"
        " step, and do not wait for other groups; left out, every replica is one.",
    )
    servers: Degree | None = Field(
        default=None,
        description="Parameter servers, each on a node of its own; left out, one on"
        " every node.",
    )
    dedicated_servers: bool = Field(
        default=False,
        description="Whether servers have hosts of their own beside the cluster's"
        " nodes, with the adapters of one; else they are processes on the nodes.",
    )
    server_device: str | None = Field(
        default=None,
        description="Processor of each dedicated server's host, whose memory bounds the"
        " rate of updates (`simulate list devices`); left out, that of hosts in the"
        " profile.",
        json_schema_extra={"catalogue": "devices"},
    )
    sum_on: SumPlace = Field(
        default="host",
        description="Where a node adds its devices' gradients before it pushes them:"
        " on its host; each variable on the one device that has least (MXNet); or in"
        " equal parts on all devices (BytePS)."
        " Hosts of several nodes that add push after the backward pass, and not beside"
        " it, but with framework = torch.",
    )
    whole_variables: bool = Field(
        default=False,
        description="Whether each variable is on one server, the least loaded; else"
        " all are divided evenly over them. Such servers are TensorFlow's, whose gRPC"
        " reaches a quarter of a fast link, unless the profile knows the link.",
    )
    pull: Pull = Field(
        default="after-push",
        description="When parameters come back from servers: as soon as they are new,"
        " before the next forward uses them, layer by layer, or all before it begins.",
    )
    softsync: Degree | None = Field(
        default=None,
        description="Updates that servers make of one gradient of every worker: they"
        " add workers / softsync gradients, then update once (n-softsync); left out,"
        " an update a gradient.",
    )
    n_push: _Steps = Field(
        default=1,
        description="Steps, or portions, after which a worker pushes their sum.",
    )
    copies: Degree = Field(
        default=3,
        description="Servers that have the same part of the parameters; the first sends"
        " the others what has changed, over adapters that do nothing else.",
    )
    threads: bool = Field(
        default=False,
        description="Whether a worker's cores each train on samples of their own and"
        " write the same weights, as those of `hogwild`; else its devices sum gradients"
        " in every step.",
    )
    n_fetch: _Steps = Field(
        default=1,
        description="Steps after which a worker pulls parameters.",
    )
    portions: Degree | None = Field(
        default=None,
        description="Parts of the global batch, which workers take as they become"
        " free; left out, one a worker.",
    )
    backup_portions: Annotated[int, Field(ge=0, le=MAX_DEVICES)] = Field(
        default=1,
        description="Free workers that may repeat a portion that is still out when no"
        " new one is left; the first answer counts.",
    )
    bound: Annotated[int, Field(ge=0, le=MAX_LAYERS)] = Field(
        default=0,
        description="Steps that a worker may be ahead of the slowest.",
    )
    backups: Annotated[int, Field(ge=0, le=MAX_DEVICES)] = Field(
        default=0,
        description="Workers whose gradients an update does not wait for.",
    )
    period: _Steps = Field(
        default=1,
        description="Steps that workers do alone before they exchange parameters.",
    )
    groups: Degree | None = Field(
        default=None,
        description="Groups of neighbouring workers, such as those of a node or a site,"
        " that take means among themselves; left out, all are one.",
    )
    global_period: Annotated[int, Field(ge=1, le=_MAX_ROUNDS)] = Field(
        default=1,
        description="Periods after which all workers take their mean; after the others"
        " each group takes its own.",
    )
    synchronous_share: Annotated[float, Field(ge=0, le=1)] = Field(
        default=0.0,
        description="Share of a run's steps, its first, after each of which all workers"
        " take their mean (post-local SGD).",
    )
    centre: Centre = Field(
        default="servers",
        description="What workers are drawn to: parameters on servers, or those of"
        " their `neighbors`, without any server.",
    )
    prefetch: Annotated[int, Field(ge=0, le=MAX_LAYERS)] = Field(
        default=0,
        description="Steps before their use when a worker asks for the parameters that"
        " it is drawn to; of gossip, 1 has neighbours exchange theirs beside the step.",
    )
    payload: Payload | None = Field(
        default=None,
        description="Number format in which changes of parameters are sent; left out,"
        " that of the parameters.",
    )
    fragments: Degree = Field(
        default=1,
        description="Parts of the parameters that are sent one after the other over a"
        " period (streaming DiLoCo).",
    )
    by_layer: bool = Field(
        default=False,
        description="Whether every layer is sent by itself, when its last backward pass"
        " is over, and waited for when a forward pass comes to it; layer l is then in"
        " fragment l mod fragments. Else a fragment is sent when a step is over, and"
        " waited for before the next.",
    )
    overlap_steps: Annotated[int, Field(ge=0, le=MAX_LAYERS)] = Field(
        default=0,
        description="Steps that workers go on while a mean is on its way.",
    )
    quorum: Degree = Field(
        default=1,
        description="Workers that an outer step waits for; those that come later take"
        " part in the next.",
    )
    grace: Annotated[float, Quantity("s", is_positive=False)] = Field(
        default=0.0,
        description="Time that an outer step waits for more once the quorum is there.",
        json_schema_extra={"default": "0 s"},
    )
    dynamic_steps: bool = Field(
        default=False,
        description="Whether slower workers do fewer steps than `period`, so that all"
        " take as long as the fastest.",
    )
    exchange: Exchange = Field(
        default="d-psgd",
        description="How neighbours exchange parameters: each step with all of them"
        " (d-psgd), each step to one and from another (sgp), or beside the steps with"
        " one at a time (ad-psgd).",
    )
    neighbors: Neighbors = Field(
        default="ring",
        description="Which workers are neighbours; `exponential`: those 1, 2, 4, …"
        " places on.",
    )
    writes: Writes = Field(
        default="free",
        description="When a thread may write the weights: at any time (free), only in"
        " its turn, or under a lock that it has for its whole step.",
    )
    support: Annotated[float, Field(gt=0, le=1)] = Field(
        default=1.0,
        description="Share of the parameters that a sample reads and writes, and of the"
        " FLOP that count for it.",
    )
    bandwidth: Annotated[float | None, Quantity("B/s")] = Field(
        default=None,
        description="Of a worker's connection to the others, or with `groups` of a"
        " group's, one way, such as a site's uplink; left out, that of its nodes'"
        " adapters.",
    )
    latency: Annotated[float | None, Quantity("s", is_positive=False)] = Field(
        default=None,
        description="Of an empty message between workers, or with `groups` between"
        " these; left out, the network's."
        " Of hogwild: of a cache line between cores.",
    )
    compression: Compression | None = Field(
        default=None,
        description="How gradients are made smaller before they are sent; what that"
        " leaves out is added to the next ones, but for 16 bits.",
    )
    compression_rank: Degree = Field(
        default=1,
        description="Rank of the factors that power-sgd sends of each matrix.",
    )
    compression_share: Annotated[float, Field(gt=0, le=1)] = Field(
        default=0.01,
        description="Numbers that top-k and random-k send, of all.",
    )
    compression_between_nodes: bool = Field(
        default=False,
        description="Whether replicas on a node first sum whole gradients, so that only"
        " nodes exchange compressed ones; else every replica compresses its own.",
    )
    algorithm: Algorithm = Field(
        default="auto",
        description="How the all-reduce becomes messages; auto: as the library of the"
        " devices chooses by size and place.",
    )
    overlap: bool = Field(
        default=True,
        description="Whether buckets of gradients are summed while backward goes on.",
    )
    bucket: Annotated[float, Quantity("B")] = Field(
        default=25e6,
        description="Gradients fused into one all-reduce or push.",
        json_schema_extra={"default": "25 MB"},
    )
    ring_order: Annotated[RingOrder, Order()] = Field(
        default="auto",
        description="Order of the nodes around a ring: chosen by load, by rank, or"
        " all node numbers.",
    )

    @property
    def spec(self) -> SchemeSpec:
        """Facts about the scheme."""
        return SPECS[self.scheme]

    @property
    def has_central_servers(self) -> bool:
        """Whether each worker pushes to servers and pulls, whatever others do."""
        spec = self.spec
        return spec.is_relaxed and spec.has_servers and self.centre == "servers"

    @property
    def exchanges_in_background(self) -> bool:
        """Whether parameters are averaged continuously, overlapped with the steps."""
        return self.exchange == "ad-psgd"

    @property
    def has_threads(self) -> bool:
        """Whether cores train by themselves, and share their weights."""
        return self.spec.shares_memory or self.threads

    @property
    def cycle_steps(self) -> int:
        """Steps after which what a worker exchanges repeats [1]."""
        return self.spec.period(self)
