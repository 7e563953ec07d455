"""Laws that compare two plans with the same layout, and upper bounds on transfers.

Better hardware is never slower, and schemes that exchange the whole model in every step move the
same bytes. As in `physical_laws.py`, a law yields a message for each violation, and every exception
is marked "Exception:" with its reason.
"""

from collections import defaultdict
from random import Random

from tests.oracles import bounds, transfer_bounds
from tests.oracles.data_sheets import BETTER_GPUS, DTYPE_BYTES, FASTER_LINKS, RDMA_FOR_TCP
from tests.oracles.physical_laws import RTOL, SAMPLING_RTOL, max_convoy_time
from tests.oracles.plan_generator import default_node_file
from tests.oracles.simulator_access import is_collective

LINK, NICS = "cluster.network.link", "cluster.network.adapters_per_node"
LAYOUT_SECTIONS = ("model", "batch", "parallelism", "training", "synchronization", "rollout")
CONTENTION_RTOL = 0.02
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
    if is_collective(worse.plan):
        # Exception: see `_retuned_time`.
        before, after = (_nccl_choice(case.json["parts"][0]) for case in (worse, better))
        is_tuned = "collective.algorithm" not in worse.plan or before[1] != after[1]
        return "nccl_tuner" if is_tuned and before != after else None
    profiles = [case.json["provenance"]["profile"] for case in (worse, better)]
    if profiles[0] != profiles[1]:
        # Exception: a GPU's profile also holds the measurements of its usual host CPU, software
        # and site, which need not be better. With equal ones, the law holds.
        worse = worse.with_overrides({"cluster.profile": profiles[1]})
        holds = better.time <= worse.time * (1 + RTOL) or _find_exception(worse, better)
        return "other_platform" if holds else None
    if (retuned_time := _retuned_time(worse, better)) is None:
        return None
    # From here on, no message is slower on idle links unless NCCL chose so.
    excess = better.time - worse.time
    if excess <= retuned_time * worse.settings.parallelism.pipeline * (1 + CONTENTION_RTOL):
        return "nccl_tuner"
    if worse.result.run and excess <= SAMPLING_RTOL * worse.time:
        return "sampling"
    if excess <= max_convoy_time(better, worse):
        return "convoys"
    return None


def _nccl_choice(row):
    return row["algorithm"], row["protocol"]


def _retuned_time(worse, better):
    """Return what NCCL's other choices add to the messages; None if one is slower without that.

    Exception: NCCL selects algorithm and protocol from its own estimates, which know neither the
    rates that TCP or a shared PCIe host achieve, nor a topology's links, nor sites. Better hardware
    can thus tip it to a worse choice.
    """
    before, after = (_rows_by_message(case) for case in (worse, better))
    total_time = 0.0
    for kind in before.keys() & after.keys():
        old_time, new_time = (_mean_time(rows[kind]) for rows in (before, after))
        if new_time <= old_time * (1 + RTOL):
            continue
        if set(map(_nccl_choice, before[kind])) == set(map(_nccl_choice, after[kind])):
            return None
        total_time += (new_time - old_time) * sum(row["count"] for row in after[kind])
    return total_time


def _rows_by_message(case):
    rows = defaultdict(list)
    for row in case.json["messages"]:
        rows[row["name"], row["axis"], row["ranks"], row["bytes"]].append(row)
    return rows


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


def _stored_over_gradient_bytes(settings):
    """Return the size of a stored parameter over that of its gradient."""
    training = settings.training
    # FP8 and FP4 are formats of GEMM inputs; parameters stay in 16 bits.
    stored_bytes = max(DTYPE_BYTES[training.parameter_precision or training.precision], 2)
    return stored_bytes / DTYPE_BYTES[training.gradient_precision]


def local_sgd_moves_all_reduce_bytes(case):
    """Check that averaging in every step sends a stored parameter for each reduced gradient."""
    all_reduce = _with_scheme(case, "all-reduce")
    if all_reduce.settings.parallelism.data == 1 or all_reduce.settings.parallelism.zero:
        return
    local = _with_scheme(case, "local-sgd", period=1)
    expected = _data_parallel_bytes(all_reduce, "all-reduce")
    expected *= _stored_over_gradient_bytes(all_reduce.settings)
    moved = sum(row["bytes"] for row in local.json["run"]["exchanged"])
    if abs(moved - expected) > RTOL * expected:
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
        collectives = case.json["rollout"]["weight_sync"]["collectives"]
        time = sum(collective["time_s"] for collective in collectives)
        yield "the weight sync", time, transfer_bounds.weight_sync_seconds(plan, case.settings)
