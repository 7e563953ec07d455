"""Laws for the layouts and schemes of `network_plans.py` on graphs, through the public API.

    python -m tests.oracles --network FIRST STOP

A law yields the outcome of each comparison that it makes: None, or what is wrong. It yields nothing
if it does not apply, and every such condition has its physical reason beside it. A crash or a
refusal breaks the law that met it.
"""

import json
import traceback
from functools import cached_property
from hashlib import sha256
from math import hypot
from random import Random
from statistics import mean

import networkx as nx

from rehearsal import PlanError, scale, simulate
from tests.oracles import time_laws
from tests.oracles.fitted_plans import SCHEME_FUNCTIONS
from tests.oracles.fitted_profiles import (
    PROFILE_KEY,
    PROFILE_KINDS,
    find_profile_kind,
    with_measured_network,
)
from tests.oracles.folding_law import has_trees_across_sites, max_lockstep_delay
from tests.oracles.network_bounds import (
    CABLE_EFFICIENCY,
    build_graph,
    count_serial_routes,
    estimate_by_hand,
    list_hosts,
    long_hop_seconds,
    longest_route_seconds,
    lower_bound_seconds,
    runs_nccl,
    window_bound_seconds,
)
from tests.oracles.network_plans import MAX_GPUS, SIZE_KEYS, count_hosts, count_replicas
from tests.oracles.physical_laws import law
from tests.oracles.plan_case import PlanCase
from tests.oracles.simulator_access import format_overrides
from tests.oracles.transfer_bounds import GBIT, to_rate

TIGHT_RTOL, LOOSE_RTOL = 0.05, 0.10
MAX_UTILIZATION = 1.01  # a run's rates are means over a window with messages in flight at its ends
TCP_HOST_RATE = 55 * GBIT
MAX_EXPANDED_GPUS = 16  # only for the cost: messages grow with the square of a group
_CUSTOM_ALGORITHMS = {"training.library": None, "synchronization.algorithm": "fastest"}
NETWORK_LAWS = []
_NETWORK = "cluster.network."
_NO_SITES = dict.fromkeys(f"cluster.sites.{key}" for key in ("count", "bandwidth", "latency"))
WINDOW = 4 * 2**20  # of a socket, and of NCCL's default buffer
MAX_SOCKETS = 64
FAR_LATENCY = 0.1  # seconds; far above that of any profile
ALL_REDUCES = (
    *("library", "ring", "bidirectional-ring", "multi-ring", "hierarchical"),
    *("double-binary-tree", "sharded-servers", "tree", "halving-doubling", "recursive-doubling"),
)


class NetworkCase(PlanCase):
    """A generated plan, its graph, and the variants with which laws compare it."""

    def __init__(self, plan, folder, overrides=None):
        super().__init__(plan)
        self.folder, self.overrides, self.variants = folder, overrides or {}, {}

    def __getitem__(self, key):
        return self.plan[_NETWORK + key]

    def vary(self, overrides=None, **network):
        """Return the case with other plan keys, and other keys of `[cluster.network]`."""
        overrides = (overrides or {}) | {_NETWORK + key: value for key, value in network.items()}
        overrides = {key: new for key, new in overrides.items() if self.plan.get(key) != new}
        if not overrides:
            return self
        plan = self.with_overrides(overrides).plan
        variant = NetworkCase(plan, self.folder, self.overrides | overrides)
        return self.variants.setdefault(repr(overrides), variant)

    def on_topology(self, topology, **network):
        unset = dict.fromkeys((*SIZE_KEYS, "oversubscription"))
        if topology == "switch":
            unset["placement"] = None
        return self.vary(_NO_SITES, **unset | {"topology": topology} | network)

    def on_file(self, graph, *, states_rates=False, **network):
        """Return the case on a file with the vertices of `graph` in ascending order."""
        nodes = [{"id": vertex, "kind": graph.nodes[vertex]["kind"]} for vertex in sorted(graph)]
        edges = []
        for source, target, rate in sorted(graph.edges(data="capacity")):
            edges.append({"source": source, "target": target})
            if states_rates or rate != 1:
                edges[-1]["bandwidth"] = self.scale_rate(rate)
            if latency := graph.edges[source, target].get("latency"):
                edges[-1]["latency"] = latency
        if self.has_sites:  # they hold consecutive ranks
            network = {"placement": "rank"} | network
        text = json.dumps({"nodes": nodes, "edges": edges})
        path = self.folder / f"{sha256(text.encode()).hexdigest()[:12]}.json"
        path.write_text(text)
        return self.on_topology("file", file=str(path), **network)

    def scale_rate(self, factor):
        return f"{factor * to_rate(self['bandwidth']) / GBIT:g} Gbit/s"

    def get(self, key, default=None):
        return self.plan.get(key, default)

    @cached_property
    def graph(self):
        return build_graph(self.plan)

    @property
    def allocated_graph(self):
        """The graph without spare hosts, to which a job does not move from a degraded cable."""
        spare_hosts = list_hosts(self.graph)[count_hosts(self.plan) :]
        return nx.restricted_view(self.graph, spare_hosts, ())

    @property
    def on_shortest_paths(self):
        """The case with the routes of a file, which has no dimensions to take in order."""
        return self.vary(routing="shortest") if self["topology"] == "torus" else self

    @property
    def scheme(self):
        return self.get("synchronization.scheme", "all-reduce")

    @property
    def function(self):
        """What is known of the plan's scheme function; None for a built-in scheme."""
        return SCHEME_FUNCTIONS.get(self.scheme)

    @property
    def built_in(self):
        """The case with the built-in scheme that has the peers of its function."""
        keys = self.function.built_in if self.function else {}
        return self.vary({f"synchronization.{key}": value for key, value in keys.items()})

    @property
    def has_switches(self):
        return self["topology"] in {"star", "leaf-spine", "switch"}

    @property
    def has_sites(self):
        return "cluster.sites.count" in self.plan

    @property
    def has_long_links(self):
        return long_hop_seconds(self.plan) >= 1e-3

    @property
    def with_cables(self):
        """The case on a graph in which a plan can name every cable."""
        if not self.has_sites:
            return self
        case = self.on_file(self.graph)
        case.graph = self.graph
        return case

    @property
    def with_stated_site_link(self):
        """The case without a fit across sites, which corrects `[cluster.sites]` but no cable."""
        if find_profile_kind(self.plan) is PROFILE_KINDS["run-across-sites"]:
            return self.vary({PROFILE_KEY: None})
        return self

    @property
    def can_name_all_reduce(self):
        has_all_reduce = any(row["op"] == "all-reduce" for row in self.json["messages"])
        return has_all_reduce and not self.gathers_gradients

    @property
    def is_data_parallel(self):
        """Whether only gradients and parameters are sent."""
        world = self.plan["cluster.nodes"] * self.plan["cluster.gpus_per_node"]
        return count_replicas(self.plan) == world and self.get("parallelism.expert", 1) == 1

    @property
    def gathers_gradients(self):
        """Whether compressed gradients cannot be summed, and so have no all-reduce."""
        return self.get("synchronization.compression") in {"sign", "one-bit", "top-k"}

    @property
    def gossips_along_cables(self):
        return self.get("synchronization.neighbors") == "topology"

    @property
    def is_below_host_limit(self):
        """Whether a host's TCP stack, and so its PCIe slot, can fill all its cables."""
        cables = max(self.graph.degree(host) for host in list_hosts(self.graph))
        return cables * to_rate(self["bandwidth"]) <= TCP_HOST_RATE

    @property
    def has_equal_roles(self):
        """Whether every node sends the same messages to a group that has all hosts."""
        nodes, gpus = self.plan["cluster.nodes"], self.plan["cluster.gpus_per_node"]
        tensor, context, expert, shard = (
            self.get(f"parallelism.{axis}", 1) for axis in ("tensor", "context", "expert", "shard")
        )
        spans = [tensor, tensor * context, tensor * expert, tensor * shard]
        spans += [nodes * gpus // self.get("synchronization.workers", 1)]
        spans += [nodes * gpus // self.get("synchronization.groups", 1)]
        return (
            all(gpus % span == 0 or span == nodes * gpus for span in spans)
            and self.get("parallelism.pipeline", 1) == 1
            and self.get("synchronization.servers", nodes) == nodes == len(list_hosts(self.graph))
            and self.get("synchronization.neighbors") != "exponential"
        )

    @cached_property
    def hand_estimate(self):
        """The time of the step's bytes and that of its latencies."""
        plan = with_measured_network(self.built_in.plan)
        return estimate_by_hand(plan, self.graph, self.json["messages"])

    @cached_property
    def time_without_transfers(self):
        """The step on a network of unlimited bandwidth: compute, copies, servers and latencies."""
        fast = self.on_topology("switch", link="roce-800", bandwidth=None, hop_latency=None)
        if self.gossips_along_cables:  # a switch has no cables to follow
            fast = fast.vary({"synchronization.neighbors": "complete"})
        return fast.time + self.hand_estimate[1]

    @property
    def remote_slowdown(self):
        """The step time of the workers that use the network, relative to that of all.

        Those on the node of the only server send nothing, and may take nearly all steps.
        """
        nodes = self.plan["cluster.nodes"]
        is_local = self.get("synchronization.servers") == 1 and count_hosts(self.plan) == nodes
        if self.result.run is None or not is_local:
            return 1.0
        rates = self.json["run"]["by_worker"]["steps_per_s"]
        remote_rate = mean(rates[len(rates) // nodes :])
        return mean(rates) / remote_rate if remote_rate else 1.0

    @property
    def busiest_worker_share(self):
        """The largest share of a run's steps that one worker takes."""
        rates = self.json["run"]["by_worker"]["steps_per_s"]
        return max(rates) / sum(rates)

    @cached_property
    def start_error(self):
        """The step time's standard error over random starts, if workers share servers."""
        if self.result.run is None or "synchronization.servers" not in self.plan:
            return 0.0
        (row,) = scale(
            self.loaded, {"cluster.nodes": [self.plan["cluster.nodes"]]}, fresh=True
        ).rows
        return row["standard_error_s"]

    def __str__(self):
        changes = f"with {format_overrides(self.overrides)}" if self.overrides else "as it is"
        return f"{self.time:.4g} s {changes}"


def find_network_violations(case, seed, names=None, laws=NETWORK_LAWS):
    """Return the names of the laws that apply, and `(law name, message)` for each violation."""
    checked, violations = [], []
    for each in laws:
        if names and each.__name__ not in {*names, is_predicted.__name__}:
            continue
        try:
            outcomes = list(each(case, Random(f"{seed} {each.__name__}")))
        except PlanError as error:
            outcomes = [f"refused: {error}"]
        except Exception:  # noqa: BLE001 - any failure on a valid plan is a finding
            outcomes = [traceback.format_exc(limit=-3)]
        checked += [each.__name__] * bool(outcomes)
        violations += [(each.__name__, text) for text in outcomes if text]
        if violations and each is is_predicted:
            break
    return checked, violations


def check_at_most(case, other, rtol, factor=1.0, slack=0.0):
    """Compare the time of `case` with `factor` times that of `other`, plus `slack` seconds."""
    excess = case.time - (factor * other.time + slack) * (1 + rtol)
    # Exception: workers without a barrier can settle into several cycles, such as all pushing at
    # once or taking turns. Their start decides which, so a law holds within twice that spread.
    if excess <= 0 or excess <= 2 * hypot(case.start_error, factor * other.start_error):
        return None
    return f"x {case.time / other.time:.3f}: {case}, but {other}"


def check_equal(case, other, rtol, slack=0.0):
    return check_at_most(case, other, rtol, slack=slack) or check_at_most(
        other, case, rtol, slack=slack
    )


def _have_equal_algorithms(first, second):
    """Return whether two cases agree on the algorithms of the messages that take time."""
    min_bytes = 0 if first.has_long_links else 1e5
    choices = []
    for case in (first, second):
        rows = [row for row in case.json["messages"] if row["bytes"] > min_bytes]
        choices.append({(row["op"], row["axis"], row["algorithm"]) for row in rows})
    return choices[0] == choices[1]


def _with_informed_algorithms(first, second):
    """Return two cases with custom algorithms, if NCCL gives them different ones.

    NCCL does not see the latency of a graph's cables, so a better network can make it choose a
    slower algorithm.
    """
    if not runs_nccl(first.plan) or _have_equal_algorithms(first, second):
        return first, second
    return first.vary(_CUSTOM_ALGORITHMS), second.vary(_CUSTOM_ALGORITHMS)


def _with_equal_algorithms(first, second):
    """Return two cases whose algorithms agree, and the factor on their bytes if they cannot.

    Behind switches NCCL chooses from its own estimates, which depend on the link and on the node.
    A plan can name the algorithm of gradients, but not that of TP. Between two nodes, a ring sends
    up to twice the bytes of a tree.
    """
    if not first.has_switches:
        return *_with_informed_algorithms(first, second), 1
    if _have_equal_algorithms(first, second):
        return first, second, 1
    first, second = (case.vary({"synchronization.algorithm": "ring"}) for case in (first, second))
    return first, second, 1 if _have_equal_algorithms(first, second) else 2


@law(NETWORK_LAWS)
def is_predicted(case, _):
    yield None if case.time > 0 else f"the step takes {case.time} s"


@law(NETWORK_LAWS)
def no_time_is_negative(case, _):
    yield next(time_laws.no_time_is_negative(case), None)


@law(NETWORK_LAWS)
def included_latency_changes_nothing(case, _):
    if time_laws.includes_a_latency(case.plan):
        yield next(time_laws.included_latency_changes_nothing(case), None)


@law(NETWORK_LAWS)
def long_latency_costs_time(case, _):
    if find_profile_kind(case.plan):
        far = case.vary(latency=f"{FAR_LATENCY} s")
        yield check_at_most(*_with_informed_algorithms(case, far), TIGHT_RTOL)
        # Runs amortize a message over several steps, or overlap it.
        if case.result.run is None:
            yield None if far.time >= FAR_LATENCY else f"{far}, which is less than that latency"


@law(NETWORK_LAWS)
def no_link_is_overfull(case, _):
    shares = [link["utilization"] for link in case.json.get("network", {}).get("busiest_links", [])]
    shares += case.json.get("run", {}).get("by_link", {}).get("utilization", [])
    yield None if 0 < max(shares) <= MAX_UTILIZATION else f"a link is busy {max(shares):.1%}"


@law(NETWORK_LAWS)
def above_ports_and_cuts(case, _):
    bound = lower_bound_seconds(case.built_in.plan, case.built_in.settings, case.graph)
    if case.function:
        bound *= case.function.share
    yield None if case.time >= bound else f"{case}, but its bytes need {bound:.4g} s"


@law(NETWORK_LAWS)
def below_twice_the_hand_estimate(case, _):
    estimate = case.hand_estimate[0] + case.time_without_transfers
    yield None if case.time <= 2 * estimate else f"{case}, but {estimate:.4g} s by hand"


@law(NETWORK_LAWS)
def file_equals_built_in(case, rng):
    case = case.with_stated_site_link
    file = case.on_file(case.graph, states_rates=rng.random() < 0.3)
    yield check_equal(file, case.on_shortest_paths, TIGHT_RTOL)


@law(NETWORK_LAWS)
def renumbering_costs_nothing(case, rng):
    case = case.with_cables
    hosts = list_hosts(case.graph)
    numbers = dict(zip(hosts, rng.sample(hosts, len(hosts)), strict=True))
    placement = case.get(_NETWORK + "placement")
    if placement == "rank":
        placement = range(count_hosts(case.plan))
    if placement:
        placement = [numbers[host] for host in placement]
    # Unequal roles on an irregular graph are a quadratic assignment problem, which no launcher
    # solves. The cables of a ring or a wheel show where each role belongs.
    if placement or case.has_equal_roles or case["topology"] in {"ring", "wheel"}:
        renumbered = case.on_file(nx.relabel_nodes(case.graph, numbers), placement=placement)
        yield check_equal(renumbered, case.on_file(case.graph), LOOSE_RTOL)


@law(NETWORK_LAWS)
def torus_matches_shortest_paths(case, _):
    # With unequal roles some links are idle, and only paths that leave dimension order reach them.
    if case["topology"] == "torus" and case.has_equal_roles:
        yield check_equal(case, case.on_shortest_paths, LOOSE_RTOL)


@law(NETWORK_LAWS)
def gpus_per_node_do_not_matter(case, rng):
    if case.has_long_links or not case.has_switches:  # NCCL would not sum in a node first
        case = case.vary(_CUSTOM_ALGORITHMS)
    nodes, gpus = case.plan["cluster.nodes"], case.plan["cluster.gpus_per_node"]
    # A node sends more with more GPUs if they are workers of their own, or send activations or
    # gradients that cannot be summed while compressed.
    if (
        not case.is_data_parallel
        or case.get("synchronization.workers", 1) > nodes
        or case.gathers_gradients
        or case.scheme == "project-adam"
        or case.get("parallelism.shard", gpus) % gpus
    ):
        return
    other_gpus = 1 if gpus > 1 else rng.choice([2, *(g for g in (4, 8) if g * nodes <= MAX_GPUS)])
    overrides = {"cluster.gpus_per_node": other_gpus, "batch.global": nodes * other_gpus}
    if shard := case.get("parallelism.shard"):
        overrides["parallelism.shard"] = shard * other_gpus // gpus
    few, many = sorted([case, case.vary(overrides)], key=lambda c: c.plan["batch.global"])
    # Behind switches NCCL runs one ring through all GPUs. It carries (r - 1) / r of a buffer for r
    # ranks, where a ring of n nodes carries (n - 1) / n, and the smallest group has two nodes.
    sizes = [row["ranks"] for row in few.json["messages"] if row["op"] not in {"push", "pull"}]
    size = max(min(sizes, default=nodes), 2)
    factor = size / (size - 1) if case.has_switches and sizes else 1
    slack = many.time_without_transfers  # a node's own sums and copies
    yield check_at_most(many, few, LOOSE_RTOL, factor, slack) or check_at_most(
        few, many, LOOSE_RTOL, 1, slack
    )


@law(NETWORK_LAWS)
def tcp_agrees_with_rdma(case, _):
    case = case.vary({PROFILE_KEY: None})  # a measurement of one says nothing about the other
    bytes_in_flight = 2 * longest_route_seconds(case.plan, case.graph) * to_rate(case["bandwidth"])
    if case.is_below_host_limit and bytes_in_flight <= MAX_SOCKETS * WINDOW:
        sockets = None
        if case.has_long_links:  # only over RDMA does NCCL's ring wait for acknowledgements
            case = case.vary(_CUSTOM_ALGORITHMS)
            sockets = MAX_SOCKETS
        cases = case.vary(link="ethernet-10", sockets=sockets), case.vary(link="roce-10")
        tcp, rdma, spread = _with_equal_algorithms(*cases)
        yield check_at_most(tcp, rdma, LOOSE_RTOL, spread) or check_at_most(
            rdma, tcp, LOOSE_RTOL, spread
        )


@law(NETWORK_LAWS)
def two_half_rate_nics_equal_one(case, _):
    nodes, gpus = case.plan["cluster.nodes"], case.plan["cluster.gpus_per_node"]
    if gpus == 1:  # a GPU sends through its nearest NIC, so two need two GPUs
        return
    # For the same reason, one NIC idles if only a node's last GPUs send to the next ranks.
    strides = [nodes * gpus // case.get("parallelism.pipeline", 1)]
    if case.get("parallelism.context_method") == "ring":
        strides.append(case.get("parallelism.tensor", 1))
    if gpus % case.get("parallelism.shard", 1):  # a shard group may straddle nodes
        strides.append(case.plan["parallelism.shard"])
    factor = 2 if any(stride % gpus for stride in strides) else 1
    halves = case.vary(nics_per_node=2, bandwidth=case.scale_rate(0.5))
    case, halves, spread = _with_equal_algorithms(case, halves)
    yield check_at_most(halves, case, LOOSE_RTOL, factor * spread)
    yield check_at_most(case, halves, LOOSE_RTOL, spread)


@law(NETWORK_LAWS)
def star_equals_switch(case, _):
    if not case.gossips_along_cables:  # the switch has none
        star, switch = (case.on_topology(name, hop_latency=None) for name in ("star", "switch"))
        yield check_equal(switch, star, TIGHT_RTOL)


def _iter_equal_schemes(case):
    """Yield the keys of other schemes that send the same bytes between the same nodes."""
    nodes = case.plan["cluster.nodes"]
    sync = {key[16:]: new for key, new in case.plan.items() if key.startswith("synchronization.")}
    if not case.is_data_parallel or "compression" in sync:
        return
    if case.function and case.function.is_equal:
        yield case.function.built_in
    if not sync and case.plan["parallelism.zero"] == 0:
        yield {"scheme": "local-sgd", "workers": nodes, "period": 1, "payload": "bf16"}
    if case.scheme == "local-sgd" and "groups" in sync:
        return
    if case.scheme in {"local-sgd", "diloco"}:
        yield {"scheme": "diloco" if case.scheme == "local-sgd" else "local-sgd"}
    if case.scheme == "asynchronous":
        yield {"scheme": "downpour", "n_push": 1, "n_fetch": 1}
    if case.scheme == "downpour" and sync["n_push"] == 1:
        yield {"scheme": "asynchronous", "n_push": None, "n_fetch": None}
    if case.scheme == "parameter-server":
        yield {"scheme": "backup-workers", "workers": nodes, "backups": 0}
    if case.scheme == "sandblaster":
        yield {"backup_portions": 0}  # equal workers never need a backup
    neighbors = {"ring": "ring", "full": "complete"}.get(case["topology"])
    if case.gossips_along_cables and sync["workers"] == nodes and neighbors:
        yield {"neighbors": neighbors}


@law(NETWORK_LAWS)
def equal_schemes_are_equal(case, _):
    case = case.vary({"training.library": None})  # which has only its own schemes
    nodes, gpus = case.plan["cluster.nodes"], case.plan["cluster.gpus_per_node"]
    is_synchronous = case.scheme == "all-reduce" and not case.get("synchronization.compression")
    if is_synchronous and case.is_data_parallel:
        case = case.vary({"parallelism.zero": 0, "parallelism.shard": None})
    twins = [
        case.vary({f"synchronization.{key}": value for key, value in keys.items()})
        for keys in _iter_equal_schemes(case)
    ]
    if is_synchronous and case.is_data_parallel and gpus > 1:
        twins.append(case.vary({"parallelism.zero": 3, "parallelism.shard": gpus}))
    for twin in twins:
        # Schemes differ in what they compute, copy and overlap, and in their number of messages.
        slack = max(case.time_without_transfers, twin.time_without_transfers)
        # NCCL's one ring through all GPUs carries up to n / (n - 1) times the bytes of a ring of
        # the n nodes.
        has_one_ring = case.has_switches or runs_nccl(case.plan)
        factor = nodes / (nodes - 1) if is_synchronous and has_one_ring and gpus > 1 else 1
        yield check_at_most(twin, case, LOOSE_RTOL, 1, slack)
        # A synchronous step starts on all nodes at once. Backup workers have no such barrier, so
        # those near a server push their next gradients while the far ones still pull.
        if case.scheme != "parameter-server" or case["topology"] in {"star", "full"}:
            yield check_at_most(case, twin, LOOSE_RTOL, factor, slack)


@law(NETWORK_LAWS)
def half_the_bandwidth_doubles_the_transfer(case, _):
    half = case.vary(bandwidth=case.scale_rate(0.5))
    if case.has_sites:
        rate = to_rate(case.plan["cluster.sites.bandwidth"]) / 2
        half = half.vary({"cluster.sites.bandwidth": f"{rate / GBIT:g} Gbit/s"})
    case, half, spread = _with_equal_algorithms(case, half)
    yield check_at_most(half, case, TIGHT_RTOL, 2 * spread)
    # A step of AD-PSGD waits for no exchange, and a host at its limit does not fill its cables.
    if case.get("synchronization.exchange") != "ad-psgd" and case.is_below_host_limit:
        factor = 0.5 * spread * half.remote_slowdown / case.remote_slowdown
        yield check_at_most(case, half, TIGHT_RTOL, factor, case.time_without_transfers)


@law(NETWORK_LAWS)
def complete_graph_is_never_slower(case, _):
    # Several paths give a pair of hosts more than the one cable that it has in a complete graph.
    # Gossip along the cables has more neighbors there.
    if case["topology"] not in {"full", "switch"} and not case.gossips_along_cables:
        single = case.vary(multipath="one")
        complete, single = _with_informed_algorithms(single.on_topology("full"), single)
        yield check_at_most(complete, single, LOOSE_RTOL)


@law(NETWORK_LAWS)
def leaf_spine_costs_at_most_its_oversubscription(case, _):
    if case["topology"] == "leaf-spine":
        # Its paths have two more hops.
        slack = case.hand_estimate[1] if case.get(_NETWORK + "hop_latency") else 0.0
        yield check_at_most(
            case, case.on_topology("star"), LOOSE_RTOL, case["oversubscription"], slack
        )


@law(NETWORK_LAWS)
def two_sites_equal_a_file(case, _):
    # A fit within one site corrects every cable of this file, but not the link between sites.
    case = case.vary({PROFILE_KEY: None})
    nodes, stages = case.plan["cluster.nodes"], case.get("parallelism.pipeline", 1)
    outermost = case.get(
        "synchronization.workers", stages if stages > 1 else count_replicas(case.plan)
    )
    # Each site needs half of the outermost axis, and a file does not say where a server belongs.
    if nodes % 2 or outermost % 2 or count_hosts(case.plan) > nodes or case.gossips_along_cables:
        return
    # NCCL sees the switches of a file, but not the link between sites, so `auto` differs.
    case = case.vary({"synchronization.algorithm": "ring"}, hop_latency=None, placement=None)
    graph = nx.Graph()
    graph.add_nodes_from(range(nodes), kind="host")
    graph.add_nodes_from([nodes, nodes + 1], kind="switch")
    cables = [(host, nodes + 2 * host // nodes) for host in range(nodes)]
    graph.add_edges_from([*cables, (nodes, nodes + 1)], capacity=1)
    file = case.on_file(graph, degraded=[{"link": [nodes, nodes + 1], "factor": 0.5}])
    link = {"count": 2, "bandwidth": case.scale_rate(0.5 * CABLE_EFFICIENCY), "latency": "1 us"}
    sites = case.on_topology("switch").vary({f"cluster.sites.{k}": v for k, v in link.items()})
    yield check_at_most(file, sites, LOOSE_RTOL)
    # With unequal roles, a file lets the placement choose which axis crosses the slow link.
    if case.has_equal_roles:
        yield check_at_most(sites, file, LOOSE_RTOL)


@law(NETWORK_LAWS)
def sites_equal_a_graph(case, rng):
    case = case.with_stated_site_link
    # `file_equals_built_in` checks the plan's own algorithm.
    if case.has_sites and case.can_name_all_reduce:
        for name in rng.sample(ALL_REDUCES, 2):
            sites = case.vary({"synchronization.algorithm": name})
            yield check_equal(sites, sites.with_cables, TIGHT_RTOL)


@law(NETWORK_LAWS)
def no_connection_beats_its_window(case, rng):
    if not case.has_long_links:
        return
    if case.can_name_all_reduce:
        case = case.vary({"synchronization.algorithm": "ring"})
    case = case.vary(**rng.choice([{"link": "ethernet-10"}, {"window": f"{WINDOW} B"}]))
    if bound := window_bound_seconds(case.plan, case.json["messages"], WINDOW):
        yield None if case.time >= bound else f"{case}, but its window needs {bound:.4g} s"


@law(NETWORK_LAWS)
def only_serial_latencies_add_up(case, rng):
    if not case.has_long_links:
        return
    cases = [case]
    if case.can_name_all_reduce:
        name = rng.choice(["ring", "double-binary-tree"])
        cases.append(case.vary({"synchronization.algorithm": name}))
    key = "cluster.sites.latency" if case.has_sites else _NETWORK + "hop_latency"
    for far in cases:
        near = far.vary({key: "1 us"})
        routes = count_serial_routes(near.plan, near.json["messages"])
        slack = routes * longest_route_seconds(case.plan, case.graph)
        yield check_at_most(far, near, TIGHT_RTOL, slack=slack)


@law(NETWORK_LAWS)
def library_rings_follow_the_ranks(case, _):
    has_neighbors = case.result.run is not None and bool(case.result.run.neighbors)
    if runs_nccl(case.plan) and _NETWORK + "placement" in case.plan and not has_neighbors:
        yield check_equal(case, case.vary({"synchronization.ring_order": "rank"}), 1e-9)


@law(NETWORK_LAWS)
def failed_cable_equals_absent_one(case, rng):
    case = case.with_cables
    bridges = {frozenset(cable) for cable in nx.bridges(case.graph)}
    if cables := [cable for cable in case.graph.edges if frozenset(cable) not in bridges]:
        cable, rest = rng.choice(cables), case.graph.copy()
        rest.remove_edge(*cable)
        failed = case.on_shortest_paths.vary(failed=[list(cable)])
        yield check_equal(failed, case.on_file(rest), TIGHT_RTOL)


@law(NETWORK_LAWS)
def half_rate_cable_at_most_doubles(case, rng):
    case = case.with_cables
    cable = rng.choice(list(case.graph.edges))
    degraded = case.vary(degraded=[{"link": list(cable), "factor": 0.5}])
    has_spare_hosts = len(case.allocated_graph) < len(case.graph)
    intact = case.on_file(case.allocated_graph) if has_spare_hosts else case
    factor = 2
    if case.scheme == "sandblaster":
        # The replicas whose pulls end first take more portions, and push them on their own cables.
        factor *= max(degraded.busiest_worker_share / intact.busiest_worker_share, 1)
    yield check_at_most(degraded, intact, TIGHT_RTOL, factor)


@law(NETWORK_LAWS)
def stated_defaults_change_nothing(case, _):
    case = case.with_cables
    routing = {"torus": "dimension-order", "leaf-spine": "up-down"}.get(
        case["topology"], "shortest"
    )
    names = ("synchronization.algorithm", "synchronization.ring_order")
    keys = {name: case.get(name, "auto") for name in names}
    hop_latency = case.get(_NETWORK + "hop_latency", "0 s")
    stated = case.vary(keys, routing=routing, multipath="split", hop_latency=hop_latency)
    yield check_equal(stated, case, 1e-9)


def _compare_options(case, rtol, **options):
    time = simulate(case.loaded, **options).step_time_s
    is_equal = max(time / case.time, case.time / time) <= 1 + rtol
    return (
        None if is_equal else f"x {time / case.time:.3f}: {time:.4g} s with {options}, but {case}"
    )


@law(NETWORK_LAWS)
def expanding_changes_nothing(case, _):
    world = case.plan["cluster.nodes"] * case.plan["cluster.gpus_per_node"]
    if case.result.run is None and world <= MAX_EXPANDED_GPUS:  # a run has no such option
        yield _compare_options(case, LOOSE_RTOL, is_expanded=True)


@law(NETWORK_LAWS)
def unfolding_changes_nothing(case, _):
    if case.result.run is None:  # a run has no such option
        # Folded replicas stay in lockstep, although those with shorter routes could run ahead.
        rtol = TIGHT_RTOL if case.has_equal_roles else LOOSE_RTOL
        if has_trees_across_sites(case):  # Exception: as in `folding_equals_full`.
            full = simulate(case.loaded, is_folded=False)
            rtol += max(max_lockstep_delay(case.result, full, "all-reduce"), 0) / full.step_time_s
        yield _compare_options(case, rtol, is_folded=False)


@law(NETWORK_LAWS)
def negligible_straggler_changes_nothing(case, rng):
    straggler = {"nodes": [rng.randrange(case.plan["cluster.nodes"])], "slowdown": 1.0001}
    yield check_equal(case.vary({"cluster.stragglers": [straggler]}), case, TIGHT_RTOL)


@law(NETWORK_LAWS)
def fastest_never_loses(case, rng):
    # It compares algorithms on idle links, but AD-PSGD's exchanges run beside a worker's step.
    if case.get("synchronization.exchange") == "ad-psgd":
        case = case.vary({"synchronization.exchange": "d-psgd"})
    # Behind switches, `fastest` is NCCL's choice, and NCCL lacks most algorithms.
    if (case.has_sites or not case.has_switches) and case.can_name_all_reduce:
        case = case.vary(_CUSTOM_ALGORITHMS)
        name = rng.choice(ALL_REDUCES)
        yield check_at_most(case, case.vary({"synchronization.algorithm": name}), TIGHT_RTOL)


@law(NETWORK_LAWS)
def overlap_never_loses(case, _):
    if count_replicas(case.plan) > 1:  # or there are no gradients to send
        # Overlap splits the gradients into buckets, each of which waits for its latencies.
        slack = case.hand_estimate[1]
        if case.result.run is None and case.result.job.resolved.traits.uses_torch_ddp:
            # DDP's backward pass returns only once its buckets are reduced, so each later stage
            # sends its last gradients that much later.
            rows = (row for row in case.json["messages"] if row["op"] == "all-reduce")
            reduction_time = sum(row["alone_s"] for row in rows if row["axis"] == "data")
            slack += (case.get("parallelism.pipeline", 1) - 1) * reduction_time
        yield check_at_most(
            case, case.vary({"synchronization.overlap": False}), TIGHT_RTOL, 1, slack
        )
