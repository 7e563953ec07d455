"""Laws that compare two plans with the same layout, and upper bounds on transfers.

Better hardware is never slower, and schemes that exchange the whole model in every step move the
same bytes. As in `physical_laws.py`, a law yields a message for each violation, and every exception
is marked "Exception:" with its reason.
"""

from collections import Counter, defaultdict
from math import inf
from random import Random
from typing import NamedTuple

from tests.oracles import bounds, transfer_bounds
from tests.oracles.data_sheets import BETTER_GPUS, DTYPE_BYTES, FABRICS, FASTER_LINKS, RDMA_FOR_TCP
from tests.oracles.physical_laws import RTOL, SAMPLING_RTOL, max_convoy_time
from tests.oracles.plan_generator import default_node_file
from tests.oracles.simulator_access import is_collective

LINK, NICS = "cluster.network.link", "cluster.network.adapters_per_node"
LAYOUT_SECTIONS = ("model", "batch", "parallelism", "training", "synchronization", "rollout")
PROXY_STEP_TIME, MEASURED_KERNELS_RTOL = 3e-6, 0.02
FITTED_LATENCY_ERROR = 0.1e-6
MAX_CHAIN_FILL = 0.2  # of the message's time
COMPARISONS = []


def choose_laws(plan, seed):
    """Return the upper bounds and one of the comparisons that apply, as each costs a prediction."""
    rng = Random(f"{seed} comparison")
    laws = [law for build_law in COMPARISONS if (law := build_law(plan, rng))]
    return [transfers_within_bound, *rng.sample(laws, min(len(laws), 1))]


def comparison(build_law):
    """Register a function `(plan, rng) -> law` that returns a false value if it does not apply."""
    COMPARISONS.append(build_law)
    return build_law


def never_slower(find_pair):
    """Register a comparison from a function that returns the keys of a worse and a better plan."""

    @comparison
    def build_law(plan, rng):
        pair = find_pair(plan, rng)

        def law(case):
            return compare_times(case, *pair)

        law.__name__ = find_pair.__name__
        return pair and law

    return build_law


def _neighbour(rng, key, value, ordered_pairs):
    """Return the keys of a worse and a better plan, of which one has `value`; None if none has."""
    pairs = [pair for pair in ordered_pairs if value in pair]
    if not pairs:
        return None
    return tuple({} if each == value else {key: each} for each in rng.choice(pairs))


def _scaled(quantity, factor):
    number, unit = quantity.split()
    return f"{factor * float(number):g} {unit}"


def _uses_network(plan):
    return plan["cluster.nodes"] > 1 or plan.get("synchronization.dedicated_servers")


@never_slower
def rdma_instead_of_tcp(plan, rng):
    return _uses_network(plan) and _neighbour(rng, LINK, plan[LINK], RDMA_FOR_TCP)


@never_slower
def faster_link(plan, rng):
    if not _uses_network(plan):
        return None
    if bandwidth := plan.get("cluster.network.bandwidth"):
        return {}, {"cluster.network.bandwidth": _scaled(bandwidth, 2)}
    return _neighbour(rng, LINK, plan[LINK], FASTER_LINKS)


@never_slower
def more_nics(plan, rng):
    return _uses_network(plan) and ({}, {NICS: rng.choice([plan[NICS] + 1, 2 * plan[NICS]])})


@never_slower
def faster_site_link(plan, rng):
    if plan.get("cluster.sites.count", 1) == 1:
        return None
    key, factor = "cluster.sites.bandwidth", 4
    if plan["cluster.sites.latency"] != "0 s" and rng.random() < 0.3:
        key, factor = "cluster.sites.latency", 1 / 4
    return {}, {key: _scaled(plan[key], factor)}


@never_slower
def better_stated_fabric(plan, rng):
    downgrades = []
    if ring_step := plan.get("cluster.network.ring_step"):
        downgrades.append({"cluster.network.ring_step": _scaled(ring_step, 2)})
    table = transfer_bounds.stated_bandwidths(plan)
    # A bandwidth beyond the NICs' line rate describes other hardware, and is not compared.
    if table and max(map(transfer_bounds.to_rate, table.values())) <= bounds.link_rate(plan):
        halved = {nodes: _scaled(bandwidth, 1 / 2) for nodes, bandwidth in table.items()}
        downgrades.append({"cluster.network.bus_bandwidth": halved})
    return downgrades and (rng.choice(downgrades), {})


@never_slower
def better_gpu(plan, rng):
    pair = _neighbour(rng, "cluster.device", plan["cluster.device"], BETTER_GPUS)
    for keys in filter(None, pair or ()):
        keys.update(dict.fromkeys(key for key in plan if key.startswith("run.")))  # no price
        if "cluster.topology_file" in plan:
            keys["cluster.topology_file"] = default_node_file(plan | keys)
    return pair


@never_slower
def default_node_instead_of_described(plan, rng):
    """Describing the usual node can only add contention within it."""
    if "cluster.topology_file" in plan:
        return {}, {"cluster.topology_file": None}
    file = default_node_file(plan)
    if not file or "cluster.node.topology" in plan:
        return None
    keys = {"cluster.topology_file": file}
    return rng.choice([keys, keys, {"cluster.node.topology": "switch"}]), {}


def compare_times(case, worse_keys, better_keys):
    """Check that a plan is no slower with `better_keys` than with `worse_keys`."""
    case = with_fixed_layout(case)
    worse, better = (on_other_hardware(case, keys) for keys in (worse_keys, better_keys))
    ratio = better.time / worse.time
    if ratio <= 1 + RTOL:
        return
    if name := _find_exception(worse, better):
        case.exceptions[name] = ratio
    else:
        yield f"{worse.time:.6g} s with {worse_keys}, but x {ratio:.6g} with {better_keys}"


def with_fixed_layout(case):
    """Return a case whose micro-batch size and schedule do not depend on the hardware."""
    if is_collective(case.plan):
        return case
    keys = {}
    if "batch.micro" not in case.plan:
        keys = _differing_keys(case.settings, case.loaded)
        keys["batch.micro"] = case.settings.batch.micro
    if case.plan.get("parallelism.schedule") == "zb-auto":
        keys["parallelism.schedule"] = "zb-h1"
    if not keys:
        return case
    fixed = case.with_overrides(keys)
    fixed.exceptions = case.exceptions
    return fixed


def on_other_hardware(case, keys):
    """Return a case with other cluster keys, and all the choices that were made for the first."""
    if not keys:
        return case
    other = case.with_overrides(keys)
    if is_collective(case.plan):
        return other
    # Libraries choose when a plan is loaded, and what is left is chosen to fit in memory.
    for stage in ("loaded", "settings"):
        if choices := _differing_keys(case.settings, getattr(other, stage)):
            other = other.with_overrides(choices)
    return other


def _differing_keys(wanted, other):
    """Return the dotted keys and values that would give one loaded plan the layout of another."""
    keys = {}
    for section in LAYOUT_SECTIONS:
        if getattr(wanted, section) != getattr(other, section):
            values, others = (
                getattr(plan, section).model_dump(by_alias=True, mode="json")
                for plan in (wanted, other)
            )
            keys |= {f"{section}.{key}": v for key, v in values.items() if v != others[key]}
    return keys


def _find_exception(worse, better):
    """Return the name of the exception that explains why better hardware is slower, or None."""
    if name := _explain_by_allowances(worse, better):
        return name
    if name := _explain_on_other_nodes(worse, better):
        return name
    if _platform_keys(worse) != (platform := _platform_keys(better)):
        # Exception: a GPU comes with its usual node, whose links may have a higher latency, and
        # with a profile of that node's host CPU and software. On the same node, the law holds.
        # A topology file counts the links of one generation, so both plans go without it.
        name, keys = "other_platform", platform | {"cluster.topology_file": None}
    elif _is_only_first_routed(worse, better):
        # Exception: the non-blocking model assumes that messages which may share a NIC always do
        # (see `star_equals_switch`). With both plans on a star, the law holds.
        name, keys = "assumed_contention", {"cluster.network.topology": "star"}
    elif _has_unnamed_algorithm(better):
        # Exception: as for NCCL's tuner below. With a ring for both plans, the law holds.
        name, keys = "nccl_tuner", {"synchronization.algorithm": "ring"}
    else:
        return None
    worse, better = worse.with_overrides(keys), better.with_overrides(keys)
    holds = better.time <= worse.time * (1 + RTOL) or _explain_by_allowances(worse, better)
    return name if holds else None


def _explain_on_other_nodes(worse, better):
    """Return the exception of the nodes with another GPU, if they set the pace of the step."""
    (straggler,) = worse.plan.get("cluster.stragglers", [{}])
    if "device" not in straggler or _differ_in("cluster.device", worse, better):
        return None
    keys = dict.fromkeys(("cluster.stragglers", "cluster.topology_file"))
    uniform = [
        on_other_hardware(case, keys | {"cluster.device": straggler["device"]})
        for case in (worse, better)
    ]
    is_as_large = uniform[1].time - uniform[0].time >= (better.time - worse.time) * (1 - 1e-3)
    return is_as_large and _explain_by_allowances(*uniform)


def _has_unnamed_algorithm(case):
    """Whether NCCL selects the algorithm of an average, which the report does not name."""
    rows = case.json.get("messages", ())
    is_unnamed = any(row["op"] == "all-reduce" and not row["algorithm"] for row in rows)
    return is_unnamed and case.settings.synchronization.algorithm == "auto"


def _is_only_first_routed(first, second):
    is_routed = ["network" in case.json for case in (first, second)]
    return is_routed == [True, False] and first.plan["cluster.nodes"] > 1


def _explain_by_allowances(worse, better):
    """Return the exception that adds most time, if all together cover the difference."""
    allowances = _message_allowances(worse, better)
    if allowances is None:
        return None
    # From here on, no message is slower on idle links without a reason.
    if not is_collective(worse.plan):
        allowances |= _step_allowances(worse, better)
    if better.time - worse.time > sum(allowances.values()) + RTOL * worse.time:
        return None
    return max(allowances, key=allowances.get)


def _platform_keys(case):
    report = case.json.get("provenance", case.json)
    fabric = case.plan.get("cluster.fabric", FABRICS.get(case.plan["cluster.device"]))
    return {"cluster.profile": report["profile"], "cluster.fabric": fabric}


def _differ_in(key, worse, better):
    return worse.plan[key] != better.plan[key]


def _message_allowances(worse, better):
    """Return the time that slower messages add, by exception; None if one has no reason."""
    before, after = (_rows_by_message(case) for case in (worse, better))
    # The critical path of a pipeline has the messages of all stages, not those of the mean GPU.
    num_stages = worse.plan.get("parallelism.pipeline", 1)
    allowances = Counter()
    for kind in before.keys() & after.keys():
        old_time, new_time = (_mean_time(rows[kind]) for rows in (before, after))
        if new_time <= old_time * (1 + RTOL):
            continue
        limits = _iter_message_limits(worse, better, kind, (before[kind], after[kind]))
        name = next((name for name, limit in limits if new_time - old_time <= limit), None)
        if name is None:
            return None
        count = sum(row["count"] for row in after[kind])
        allowances[name] += (new_time - old_time) * count * num_stages
    return dict(allowances)


def _iter_message_limits(worse, better, kind, rows):
    """Yield each exception that applies to a message, and the most time that it may add."""
    old_choices, new_choices = map(_nccl_choices, rows)
    old_time, algorithm = _mean_time(rows[0]), rows[1][0]["algorithm"]
    has_other_gpu = _differ_in("cluster.device", worse, better)
    if old_choices != new_choices:
        # Exception: NCCL selects algorithm and protocol from its own estimates, which know neither
        # what TCP or a shared PCIe host achieves, nor a topology's links, nor sites. Better
        # hardware can thus tip it to a worse choice.
        yield "nccl_tuner", inf
    if has_other_gpu or _differ_in(NICS, worse, better):
        # Exception: in each step the host posts a message per channel. More NICs have more
        # channels, and NCCL takes longer on the AMD hosts of some GPUs.
        yield "proxy_overhead", PROXY_STEP_TIME * 2 * kind.ranks
    if _differ_in(LINK, worse, better):
        # Exception: each link's latencies are fitted on their own, to about this precision.
        yield "fitted_latency", FITTED_LATENCY_ERROR
    if has_other_gpu and "b200" in better.plan["cluster.device"] and algorithm == "nvls-tree":
        # Exception: by NCCL's tuning, an NVLS tree loses bandwidth at medium sizes on Blackwell,
        # as other trees do, but not on Hopper.
        yield "blackwell_nvls_tree", old_time * (1 / transfer_bounds.MIN_TREE_CORRECTION - 1)
    if algorithm == "chain" and transfer_bounds.stated_bandwidths(worse.plan):
        # Exception: faster or more NICs get more channels, each with a chunk in flight. If a
        # stated bus bandwidth limits their rate, the larger chunks take longer to fill the chain.
        chunk_fraction = min(transfer_bounds.MAX_CHUNK_BYTES / kind.bytes, 1)
        yield "chain_fill", old_time * min((kind.ranks - 1) * chunk_fraction, MAX_CHAIN_FILL)


def _step_allowances(worse, better):
    """Return the time that a step may gain without any slower message, by exception."""
    allowances = {"convoys": max_convoy_time(better, worse)}
    if worse.result.run:
        allowances["sampling"] = SAMPLING_RTOL * worse.time
    if _differ_in("cluster.device", worse, better):
        # Exception: kernel rates are measured on each GPU. Small kernels do not gain from more
        # SMs, and at the same power limit, faster memory leaves less to the tensor cores.
        busy_time = worse.time - worse.json["breakdown"]["exposed_communication_s"]
        allowances["measured_kernels"] = MEASURED_KERNELS_RTOL * busy_time
    return allowances


def _nccl_choices(rows):
    return {(row["algorithm"], row["protocol"]) for row in rows}


class MessageKind(NamedTuple):
    """What identifies a message on any hardware."""

    name: str
    axis: str
    ranks: int
    bytes: float


def _rows_by_message(case):
    """Return the report's rows by kind of message; a collective benchmark has one."""
    if is_collective(case.plan):
        row = case.json["parts"][0] | {"alone_s": case.time, "count": 1}
        return {MessageKind(row["pattern"], "", case.json["ranks"], case.json["size_bytes"]): [row]}
    rows = defaultdict(list)
    for row in case.json["messages"]:
        rows[MessageKind(*map(row.get, MessageKind._fields))].append(row)
    for row in _weight_sync_collectives(case):
        kind = MessageKind(row["op"], row["group"], row["ranks"], row["bytes"] / row["calls"])
        algorithm = "chain" if row["op"] == "broadcast" else "ring"
        totals = {"alone_s": row["time_s"], "count": row["calls"]}
        rows[kind].append(totals | {"algorithm": algorithm, "protocol": ""})
    return rows


def _weight_sync_collectives(case):
    return case.json["rollout"]["weight_sync"]["collectives"] if case.result.rollout else []


def _mean_time(rows):
    return sum(row["alone_s"] for row in rows) / sum(row["count"] for row in rows)


def _is_plain_data_parallel(plan):
    """Whether all gradients are reduced once per step, whole and uncompressed."""
    others = ("parallelism.zero", "parallelism.expert", "synchronization.compression")
    others += ("parallelism.context", "rollout.prompts")
    return "batch.micro" in plan and not any(key in plan for key in others)


@comparison
def equal_bytes(plan, rng):
    if plan.get("collective.pattern") == "all-reduce":
        return sharded_servers_move_the_bytes_of_a_ring
    laws = [local_sgd_moves_all_reduce_bytes, servers_move_all_reduce_bytes]
    return _is_plain_data_parallel(plan) and rng.choice(laws)


def _with_scheme(case, scheme, **keys):
    """Return a case with a scheme in which each data-parallel rank is a worker."""
    is_plain = case.settings.synchronization.scheme == scheme
    if is_plain and not keys:
        return case
    old_keys = dict.fromkeys(key for key in case.plan if key.startswith("synchronization."))
    keys = {f"synchronization.{key}": value for key, value in keys.items()}
    return case.with_overrides(old_keys | keys | {"synchronization.scheme": scheme})


def _data_parallel_bytes(case, op):
    return sum(
        row["bytes"] for row in case.json["ledger"] if (row["op"], row["axis"]) == (op, "data")
    )


def _stored_bytes(settings):
    """Return the size of a stored parameter; FP8 and FP4 are formats of GEMM inputs only."""
    training = settings.training
    return max(DTYPE_BYTES[training.parameter_precision or training.precision], 2)


def _stored_over_gradient_bytes(settings):
    return _stored_bytes(settings) / DTYPE_BYTES[settings.training.gradient_precision]


def local_sgd_moves_all_reduce_bytes(case):
    """Check that averaging in every step sends a stored parameter for each reduced gradient."""
    all_reduce = _with_scheme(case, "all-reduce")
    if all_reduce.settings.parallelism.data == 1 or all_reduce.settings.parallelism.zero:
        return
    local = _with_scheme(case, "local-sgd", period=1)
    expected = _data_parallel_bytes(all_reduce, "all-reduce")
    expected *= _stored_over_gradient_bytes(all_reduce.settings)
    moved = sum(row["bytes"] for row in local.json["run"]["exchanged"])
    if abs(moved - expected) <= RTOL * expected:
        return
    parallelism = all_reduce.settings.parallelism
    model = bounds.model_size(bounds.with_dimensions(case.plan))
    model_bytes = (model.dense_params + model.expert_params) * _stored_bytes(all_reduce.settings)
    if parallelism.tensor * parallelism.pipeline > 1 and model_bytes <= moved < expected:
        # Exception: several GPUs of a replica may hold a parameter (norms under TP, tied
        # embeddings, DualPipe's stages). Each has a gradient of its own, but the same value.
        case.exceptions["replicated_parameters"] = moved / expected
    else:
        yield f"local SGD moves {moved:.9g} B, all-reduce {expected:.9g} B in that type"


def servers_move_all_reduce_bytes(case):
    """Check that servers receive the gradients of an all-reduce, and return as many parameters."""
    all_reduce = _with_scheme(case, "all-reduce")
    if all_reduce.settings.parallelism.data == 1 or all_reduce.settings.parallelism.zero:
        return
    servers = _with_scheme(case, "parameter-server")
    gradient_bytes = _data_parallel_bytes(all_reduce, "all-reduce")
    for op, factor in (("push", 1), ("pull", _stored_over_gradient_bytes(all_reduce.settings))):
        moved, expected = _data_parallel_bytes(servers, op), factor * gradient_bytes
        if abs(moved - expected) > RTOL * expected:
            yield f"a {op} moves {moved:.9g} B, all-reduce {expected:.9g} B in that type"


def sharded_servers_move_the_bytes_of_a_ring(case):
    """Check that sharded servers send 2 (n - 1) times the buffer in all, as a ring does."""
    report = case.with_overrides({"collective.algorithm": "sharded-servers"}).json
    moved = sum(part["wire_bytes"] for part in report["parts"])
    expected = 2 * (report["ranks"] - 1) * bounds.collective_bytes(case.plan)
    if abs(moved - expected) > RTOL * expected:
        yield f"sharded servers move {moved:.9g} B, a ring {expected:.9g} B"


def transfers_within_bound(case):
    """Check that no transfer on idle links takes longer than its bytes and its steps can."""
    for name, time, bound in iter_transfers(case):
        if not time <= bound:
            yield f"{name} takes {time:.6g} s, but can take at most {bound:.6g} s"


def iter_transfers(case):
    """Yield the name, the predicted time and the upper bound of each transfer."""
    plan = case.plan
    if is_collective(plan):
        algorithm = case.json["parts"][0]["algorithm"]
        yield "the collective", case.time, transfer_bounds.collective_seconds(plan, algorithm)
        return
    for row in case.json["messages"]:
        bound = transfer_bounds.message_seconds(plan, case.settings, row)
        yield f"{row['name']} of {row['bytes']:.6g} B", row["alone_s"] / row["count"], bound
    if case.result.rollout:
        time = sum(collective["time_s"] for collective in _weight_sync_collectives(case))
        yield "the weight sync", time, transfer_bounds.weight_sync_seconds(plan, case.settings)
