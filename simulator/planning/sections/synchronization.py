"""The plan's `[synchronization]` section: how replicas exchange gradients or parameters."""

from __future__ import annotations

from typing import Annotated, Any

from pydantic import Field

from rehearsal.parsing.toml_section import Quantity, Section
from rehearsal.simulator.planning.sections.network_value_types import RingOrder, RingOrderParser
from rehearsal.simulator.planning.sections.own_graphs import OrOwnGraph
from rehearsal.simulator.planning.sections.scheme_function_keys import ArgumentTable, OrFunction
from rehearsal.simulator.planning.sections.section import PositiveCount
from rehearsal.simulator.planning.sections.synchronization_schemes import (
    Scheme,
    SchemeSpec,
    get_scheme_spec,
)
from rehearsal.simulator.planning.sections.value_types import (
    MAX_DEVICES,
    MAX_LAYERS,
    AllReduceAlgorithm,
    Compression,
    EasgdCentre,
    GossipAlgorithm,
    NeighborGraph,
    OuterStepLocation,
    PayloadDtype,
    PullTiming,
    ReduceLocation,
    WritePolicy,
)
from rehearsal.simulator.primitives.compression.compressed_sizes import DEFAULT_SHARE
from rehearsal.simulator.primitives.scheme_functions.function import SchemeFunction

_Steps = Annotated[int, Field(ge=1, le=MAX_LAYERS)]
_MAX_GLOBAL_PERIOD = 1000  # every period is simulated


class SynchronizationSection(Section):
    """How data-parallel replicas synchronize gradients or parameters."""

    scheme: Annotated[Scheme, OrFunction] = Field(
        default="all-reduce",
        description="Synchronization scheme (`simulate list schemes`). all-reduce and"
        " parameter-server synchronize all replicas in every step. In the other"
        " schemes, workers may continue with stale or diverging weights. `NAME()` is your own"
        " function.",
    )
    arguments: Annotated[tuple[tuple[str, Any], ...] | None, ArgumentTable()] = Field(
        default=None,
        description="Keyword arguments of a scheme that is a function, such as `beta = 0.5` under"
        " `[synchronization.arguments]`. One named `period` is the key of that name.",
    )
    workers: PositiveCount | None = Field(
        default=None,
        description="Number of workers. A worker is a group of consecutive data-parallel ranks"
        " that all-reduce gradients among themselves in every step. Default: one worker per"
        " data-parallel rank. Across sites, DiLoCo and local SGD default to one worker per site"
        " instead, or to the fewest equal workers that unequal sites allow. Local SGD with"
        " `groups` or with a period of 1 keeps one worker per rank.",
    )
    servers: PositiveCount | None = Field(
        default=None,
        description="Number of parameter servers, each on its own host. Default: one on every"
        ' node. With `library = "tensorflow"`, workers reach them through gRPC, which gets only'
        " about a quarter of a fast link's bandwidth.",
    )
    dedicated_servers: bool = Field(
        default=False,
        description="Whether parameter servers run on additional hosts, with the same NICs as a"
        " training node. If false, they run on the training nodes. A worker on the node of its"
        " server then needs no network, so under an asynchronous scheme it may take nearly all"
        " steps.",
    )
    server_device: str | None = Field(
        default=None,
        description="CPU of each dedicated parameter server (`simulate list devices`);"
        " its memory bandwidth limits the update rate. Default: the host described by"
        " the calibration profile.",
        json_schema_extra={"catalogue": "devices"},
    )
    sum_on: ReduceLocation = Field(
        default="host",
        description="Where a node reduces its GPUs' gradients before pushing them: on"
        " the host, each variable on the least loaded GPU (MXNet), or sharded evenly"
        " across its GPUs (BytePS). In multi-node jobs, host reduction pushes only"
        " after the backward pass, unless framework = torch.",
    )
    whole_variables: bool = Field(
        default=False,
        description="Whether each variable is placed whole on the least loaded server,"
        " instead of being sharded evenly across servers, as TensorFlow does by default."
        " The transport follows from training.library.",
    )
    pull: PullTiming = Field(
        default="after-push",
        description="When workers pull parameters from the servers: as soon as they are updated,"
        " layer by layer as the next forward pass needs them, or all at once before that pass.",
    )
    softsync: PositiveCount | None = Field(
        default=None,
        description="The n of n-softsync: servers accumulate workers / n gradients"
        " before each update. Default: one update per gradient.",
    )
    n_push: _Steps = Field(
        default=1,
        description="Number of steps (for sandblaster, portions) over which a worker"
        " accumulates gradients before pushing them.",
    )
    copies: PositiveCount = Field(
        default=3,
        description="Number of servers that hold each parameter shard. The primary"
        " sends updates to the others over dedicated NICs.",
    )
    threads: bool = Field(
        default=False,
        description="Whether each CPU core of a worker trains on its own samples and"
        " updates shared weights, as in Hogwild. If false, the worker's devices"
        " all-reduce gradients in every step.",
    )
    n_fetch: _Steps = Field(
        default=1, description="Number of steps between two parameter pulls of a worker."
    )
    portions: PositiveCount | None = Field(
        default=None,
        description="Number of portions into which the global batch is split; idle"
        " workers take the next portion. Default: one per worker.",
    )
    backup_portions: Annotated[int, Field(ge=0, le=MAX_DEVICES)] = Field(
        default=1,
        description="Number of idle workers that may duplicate an unfinished portion"
        " once no new ones remain. The first result is used.",
    )
    bound: Annotated[int, Field(ge=0, le=MAX_LAYERS)] = Field(
        default=0,
        description="Staleness bound: the number of steps that a worker may run ahead"
        " of the slowest worker.",
    )
    backups: Annotated[int, Field(ge=0, le=MAX_DEVICES)] = Field(
        default=0,
        description="Number of backup workers: each update ignores this many of the"
        " slowest workers.",
    )
    period: _Steps = Field(
        default=1, description="Number of local steps between parameter synchronizations."
    )
    groups: PositiveCount | None = Field(
        default=None,
        description="Number of groups of consecutive workers, such as nodes or sites, that average"
        " parameters internally (hierarchical local SGD). Default: one group.",
    )
    global_period: Annotated[int, Field(ge=1, le=_MAX_GLOBAL_PERIOD)] = Field(
        default=1,
        description="Number of periods between global averages. After the other"
        " periods, each group averages only internally.",
    )
    synchronous_share: Annotated[float, Field(ge=0, le=1)] = Field(
        default=0.0,
        description="Initial fraction of the run during which all workers average after"
        " every step (post-local SGD).",
    )
    centre: EasgdCentre = Field(
        default="servers",
        description="What elastic averaging pulls each worker towards: centre"
        " parameters on servers, or the parameters of its `neighbors`, with no server.",
    )
    prefetch: Annotated[int, Field(ge=0, le=MAX_LAYERS)] = Field(
        default=0,
        description="Number of steps in advance that a worker requests the parameters"
        " it averages with. For gossip, 1 overlaps the exchange with the step.",
    )
    payload: PayloadDtype | None = Field(
        default=None,
        description="Data type in which parameter deltas are sent. Default: that of the stored"
        " parameters (`training.parameter_precision`), not the compute precision. The predicted"
        " peak omits the temporary tensors that encode them. In real runs on the mock GPU, those"
        " took up to 10 bytes per parameter of a fragment.",
    )
    outer_step: OuterStepLocation | None = Field(
        default=None,
        description="Where the outer step runs. `device`: on the GPU (PyTorch's model averaging)."
        " `host-backup`: on the GPU, with the last common parameters in host memory (torchft's"
        " DiLoCo). `host`: on the CPU, which also all-reduces (prime, hivemind). Default:"
        " host-backup for DiLoCo without `by_layer`, and otherwise device. With `host`, the"
        " interval includes [a slow host](fine-tuning.md#cpu-offload).",
    )
    fragments: PositiveCount = Field(
        default=1,
        description="Number of parameter fragments that are synchronized in turn during"
        " each period (Streaming DiLoCo).",
    )
    by_layer: bool = Field(
        default=False,
        description="Whether each layer is sent as soon as its last backward pass ends, and awaited"
        " only when the next forward pass reaches it. Layer l then belongs to fragment l mod"
        " fragments. If false, a fragment is sent after a step and awaited before the next one.",
    )
    overlap_steps: Annotated[int, Field(ge=0, le=MAX_LAYERS)] = Field(
        default=0,
        description="Number of local steps that workers run while a parameter average"
        " is in flight.",
    )
    quorum: PositiveCount = Field(
        default=1,
        description="Number of workers that an outer step waits for. Late workers join"
        " the next outer step.",
    )
    grace: Annotated[float, Quantity("s", is_positive=False)] = Field(
        default=0.0,
        description="Additional time that an outer step waits for more workers once the"
        " quorum is reached.",
        json_schema_extra={"default": "0 s"},
    )
    dynamic_steps: bool = Field(
        default=False,
        description="Whether slower workers run fewer than `period` local steps, so"
        " that all workers finish with the fastest.",
    )
    exchange: GossipAlgorithm = Field(
        default="d-psgd",
        description="Gossip algorithm: d-psgd exchanges parameters with all neighbours"
        " in each step, sgp sends to one and receives from another, and ad-psgd"
        " exchanges with one at a time in the background.",
    )
    neighbors: Annotated[NeighborGraph, OrOwnGraph] = Field(
        default="ring",
        description="Communication graph of the workers. `exponential` connects workers"
        " at distances 1, 2, 4, and so on. `ring` follows `ring_order`, and `topology` connects"
        " workers whose nodes share a cable. Your own graph takes the same forms as in `topology`.",
    )
    writes: WritePolicy = Field(
        default="free",
        description="When a thread may write the shared weights: at any time"
        " (lock-free), in round-robin order, or under a lock held for its whole step.",
    )
    support: Annotated[float, Field(gt=0, le=1)] = Field(
        default=1.0,
        description="Sparsity of the updates: the fraction of the parameters that one"
        " sample reads and writes. FLOPs are scaled by the same fraction.",
    )
    bandwidth: Annotated[float | None, Quantity("B/s")] = Field(
        default=None,
        description="One-way bandwidth between a worker (or a group, if `groups` is set) and the"
        " others, such as a site's uplink. Default: that of its nodes' NICs.",
    )
    latency: Annotated[float | None, Quantity("s", is_positive=False)] = Field(
        default=None,
        description="Latency of a zero-byte message between workers (or groups, if `groups` is"
        " set). For hogwild, the cache-line latency between cores. Default: the network's latency.",
    )
    compression: Compression | None = Field(
        default=None,
        description="Gradient compression method. All methods except the 16-bit casts use error"
        " feedback. Methods without a PyTorch hook are timed as unfused operators, so a library"
        " with fused kernels is faster than predicted. In a sweep, `none` turns compression off.",
    )
    compression_rank: PositiveCount = Field(
        default=1, description="Rank of the PowerSGD approximation of each gradient matrix."
    )
    compression_share: Annotated[float, Field(gt=0, le=1)] = Field(
        default=DEFAULT_SHARE,
        description="Fraction of the gradient elements that top-k and random-k send.",
    )
    compression_between_nodes: bool = Field(
        default=False,
        description="Whether gradients are first reduced uncompressed within each node,"
        " so that only inter-node traffic is compressed. If false, every rank"
        " compresses its own gradients.",
    )
    algorithm: AllReduceAlgorithm = Field(
        default="auto",
        description="All-reduce algorithm. `library` follows the choice of NCCL, Gloo or MPI for"
        " the message size. On a graph without switches and across sites, `library-fastest` gives"
        " each collective the fastest algorithm that they have, and `fastest` also considers custom"
        " ones, which you would have to write with send and receive. `auto` is `library-fastest`,"
        " but `fastest` on TPUs, whose compiler knows the cables.",
    )
    overlap: bool = Field(
        default=True,
        description="Whether gradient buckets are reduced or pushed during the backward pass. With"
        " parameter servers, each is then pulled as soon as it is updated.",
    )
    bucket: Annotated[float, Quantity("B")] = Field(
        default=25e6,
        description="Gradient bucket size per all-reduce or push (bucket_cap_mb in PyTorch DDP)."
        " It needs `overlap`.",
        json_schema_extra={"default": "25 MB"},
    )
    ring_order: Annotated[RingOrder, RingOrderParser()] = Field(
        default="auto",
        description="Order of the nodes in the ring of a collective or of `neighbors`: `auto`"
        " (chosen by link load), `rank`, or a list of all node indices. With a stated"
        " `placement`, `auto` is `rank` for the algorithms that NCCL has.",
    )

    @property
    def all_reduces_parameters(self) -> bool:
        """Whether workers average their parameters with an all-reduce, as in local SGD."""
        return "payload" in self.spec.keys and not self.spec.has_servers

    @property
    def spec(self) -> SchemeSpec:
        """The properties of the selected synchronization scheme."""
        return get_scheme_spec(self.scheme)

    @property
    def is_function(self) -> bool:
        """Whether the scheme is a user's function."""
        return isinstance(self.scheme, SchemeFunction)

    @property
    def implementation(self) -> str:
        """The scheme's key in the registries of timing models, update rules and real runs."""
        return "function" if self.is_function else self.scheme

    @property
    def function_arguments(self) -> tuple[tuple[str, Any], ...]:
        """The keyword arguments of a scheme function."""
        arguments = self.arguments or ()
        if "period" in self.model_fields_set and "period" in self.spec.keys:
            return (("period", self.period), *arguments)
        return arguments

    @property
    def uses_servers(self) -> bool:
        """Whether workers push to and pull from parameter servers."""
        return self.spec.has_servers and self.centre == "servers"

    @property
    def has_central_servers(self) -> bool:
        """Whether workers exchange with parameter servers without waiting for each other."""
        return self.spec.has_independent_workers and self.uses_servers

    @property
    def exchanges_in_background(self) -> bool:
        """Whether parameters are averaged in the background during training steps (AD-PSGD)."""
        return self.exchange == "ad-psgd"

    @property
    def has_threads(self) -> bool:
        """Whether each CPU core trains independently on shared weights, as in Hogwild."""
        return self.spec.shares_memory or self.threads

    @property
    def cycle_steps(self) -> int:
        """Number of steps after which a worker's communication pattern repeats."""
        return self.spec.cycle_steps(self)
