"""No result depends on which of `cluster.groups` is first. `mixed_laws.py` runs this law.

Reversing the groups also moves their ranks, so the law takes two kinds of plan:

* Data-parallel jobs on a switch, whose placement cannot matter. Their reports, searches, sweeps
  and exports must be equal too.
* Jobs with any features, in which `cluster.stragglers` keeps each node's GPU in its place.

Exceptions, which the manual states: the default link is the first group's, and a topology file and
measured times describe the first group. OOM remedies are not compared: they may be pipelines.
"""

import re
from collections import Counter
from random import Random

from rehearsal import RehearsalError, export_one_rank, export_plan, scale, search, simulate
from tests.oracles.data_sheets import PEAK_TFLOPS
from tests.oracles.fitted_profiles import JOB, PROFILE_KEY, PROFILE_KINDS, get_profile
from tests.oracles.plan_case import RTOL, differ
from tests.oracles.simulator_access import load

GROUPS_KEY = "cluster.groups"
NICS_KEY = "cluster.network.nics_per_node"
FIRST_GROUP_KEYS = ("cluster.topology_file", "device_step.", "stage_times.")
MEASURED_DEVICE = JOB["cluster.device"]
# The last four lack a price, a usual network, peer-to-peer access or an NVLink domain of one node.
DEVICES = (*PEAK_TFLOPS, "h20-sxm-141gb", "l40s", "rtx-3090", "gb200-186gb")
NAMED_PROFILES = ("generic", "a100-2022", "h100-nemo")
LINKS = ("infiniband-hdr", "roce-100", "roce-25", "ethernet-10")
SEARCH_PROBABILITY = 0.3
_GROUP_INDEX = re.compile(r"(?<=groups\[)\d(?=\])")
_NODE_RANGES = re.compile(r"(?<=: )\d+(-\d+)?(?=\"?,?$)", re.MULTILINE)  # of each GPU type


def draw_profile(rng):
    """Return the key of a fitted or built-in profile, or no key."""
    kinds = [name for name in PROFILE_KINDS if name != "machine"]  # that one is a CPU's
    if (draw := rng.random()) < 0.5:
        return {PROFILE_KEY: get_profile(rng.choice(kinds))}
    return {PROFILE_KEY: rng.choice(NAMED_PROFILES)} if draw < 0.65 else {}


def generate_symmetric_plan(seed):
    """Return a data-parallel job on groups of unequal size, which may be invalid."""
    rng = Random(f"{seed} symmetric")
    profile = draw_profile(rng)
    devices = rng.sample(DEVICES, rng.choice([2, 2, 3]))
    if profile and MEASURED_DEVICE not in devices and rng.random() < 0.8:
        devices[rng.randrange(len(devices))] = MEASURED_DEVICE
    sizes = rng.sample([1, 2, 3], len(devices))
    groups = [{"device": name, "nodes": size} for name, size in zip(devices, sizes, strict=True)]
    if rng.random() < 0.5:
        rng.choice(groups)["price"] = 1.25
    gpus_per_node = rng.choice([1, 2, 4])
    options = {
        "model.name": ["gpt2", "llama3.2-1b", "llama2-7b", "qwen3-30b-a3b"],
        "model.layers": [2, 4],
        "batch.micro": [None, 1, 2],
        "training.precision": ["fp16"] * 8 + ["bf16"] * 3 + ["fp8"],
        "training.library": [None, None, "megatron-lm", "deepspeed", "torchtitan"],
        "parallelism.zero": [None, 0, 1, 3],
        "synchronization.scheme": [None, None, None, "local-sgd"],
        "cluster.network.link": LINKS,
        NICS_KEY: [None, None, None, 1],
        "run.steps": [None, 1000, 1000],
    }
    plan = {
        key: value for key, values in options.items() if (value := rng.choice(values)) is not None
    }
    if "synchronization.scheme" in plan:
        plan["synchronization.period"] = 8
    plan["batch.global"] = rng.choice([2, 8]) * gpus_per_node * sum(sizes)
    return plan | profile | {"cluster.gpus_per_node": gpus_per_node, GROUPS_KEY: groups}


def pin_placement(seed, plan, devices):
    """Return a plan on groups whose order leaves each node's GPU where it is; None if it cannot."""
    if any(key.startswith(FIRST_GROUP_KEYS) for key in plan):
        return None
    rng = Random(f"{seed} pinned")
    stragglers = [{"nodes": [node], "device": name} for node, name in enumerate(devices)]
    plan = {"cluster.network.link": LINKS[0]} | plan | {"cluster.stragglers": stragglers}
    if rng.random() < 0.5:
        plan.pop(NICS_KEY, None)
    return plan | draw_profile(rng)


def flatten(value, path=""):
    """Yield the leaves of JSON data by path, without the order of any list."""
    if isinstance(value, dict):
        name = value.get("device") or value.get("key") or ""
        for key, item in value.items():
            yield from flatten(item, f"{path}{name}.{key}")
    elif isinstance(value, list | tuple):
        for item in value:
            yield from flatten(item, path)
    elif not path.endswith("plan_sha256"):
        yield path, value


def describe(produce, plan):
    """Return the sorted leaves of what a function makes of a plan, or of its refusal."""
    try:
        output = produce(load(plan))
    except RehearsalError as error:
        output = {"refusal": count_words(str(error))}

    def name_groups(text):
        return _GROUP_INDEX.sub(lambda index: plan[GROUPS_KEY][int(index[0])]["device"], text)

    leaves = {}
    for path, value in flatten(output):
        leaf = name_groups(value) if isinstance(value, str) else value
        if path.endswith(".message"):  # a finding's whole line lists its overrides in group order
            leaf = str(sorted(count_words(leaf).items()))
        leaves.setdefault(name_groups(path), []).append(leaf)
    return {path: sorted(values, key=_rank_leaf) for path, values in leaves.items()}


def _rank_leaf(value):
    return (0, value) if isinstance(value, int | float) else (1, str(value))


def count_words(text):
    """Count the words of a text, which lists the GPU types in rank order."""
    return dict(Counter(word.strip(",.;:()[]{}'\"") for word in text.split()))


def is_equal(first, second):
    if isinstance(first, float) and isinstance(second, float):
        return abs(first - second) < RTOL or not differ(first, second, 1e-6)
    return first == second


def iter_differences(produce, plan):
    """Yield the first differences between the outputs for both orders of a plan's groups."""
    given = describe(produce, plan)
    turned = describe(produce, plan | {GROUPS_KEY: plan[GROUPS_KEY][::-1]})
    differences = []
    for path in given | turned:
        first, second = given.get(path, ()), turned.get(path, ())
        if len(first) != len(second) or not all(map(is_equal, first, second)):
            differences.append(f"{path} is {first} or {second}")
    if differences:
        yield f"order ({produce.__name__}): {'; '.join(differences[:4])}"


def prediction(plan):
    return simulate(plan).to_json()


def report(plan):
    result = simulate(plan)
    if result.fits != "yes":  # a remedy may be a pipeline, whose placement matters
        return result.to_json() | {"remedy": None, "remedies": None}
    return {"json": result.to_json(assumptions=True), "text": count_words(result.text())}


def sweep(plan):
    result = scale(plan, {"cluster.network.bandwidth": ["10 Gbit/s", "100 Gbit/s"]})
    if not all(point.is_feasible for point in result.points):  # the text has a remedy
        return result.rows
    return {"rows": result.rows, "text": count_words(result.text())}


def exported(plan):
    text = _NODE_RANGES.sub("", export_plan(plan))
    return count_words(text)


def one_rank(plan):
    return count_words(export_one_rank(plan))


def cheapest(plan):
    result = search(plan, objective="cost" if plan.run else "time", keep=["parallelism.pipeline"])
    # The gains are those of pipelines, whose placement matters.
    return [{k: v for k, v in row.items() if not k.startswith("gain_")} for row in result.rows[:1]]


def iter_order_effects(seed, plan, devices):
    """Yield what the order of the groups changes, in a generated mixed plan and a symmetric one."""
    if pinned := pin_placement(seed, plan, devices):
        yield from iter_differences(prediction, pinned)
    symmetric = generate_symmetric_plan(seed)
    yield from iter_differences(report, symmetric)
    if Random(f"{seed} commands").random() < SEARCH_PROBABILITY:
        for command in (sweep, exported, one_rank, cheapest):
            yield from iter_differences(command, symmetric)
