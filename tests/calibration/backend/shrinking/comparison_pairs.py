"""Generate pairs of plans that differ in one key, and score how their scale models keep the ratio.

`python -m tests.calibration.backend.shrinking.comparison_pairs FIRST LAST` prints each pair of
those seeds, without LAST, and the count. It runs no ranks. Seeds cycle through the layouts and
schemes. The pair of an even seed is drawn again until one plan is network-bound and the two are
over 20 % apart.

On three new sets of 40 pairs, the ratio was kept within 20 % for 34, 36 and 37. The others were
reported as not checked.
"""

from collections import Counter
from itertools import count
from random import Random
from typing import Any, NamedTuple

from rehearsal import Plan, simulate
from rehearsal.calibration.backend.shrinking.emulated_comparison import reduce_comparison
from rehearsal.calibration.backend.validating.ratio_verdicts import NOT_RUN
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.network.non_blocking_network import with_ideal_network
from tests.programs.command_line import build_parser

MAX_RATIO = 1.2
_MAX_DRAWS_OF_ONE_KEY = 6

DENSE_MODELS = ("llama3.2-1b", "pythia-1.4b", "pythia-2.8b", "llama3-8b", "pythia-6.9b")
MOE_MODELS = ("qwen3-30b-a3b", "moonlight-16b-a3b", "mixtral-8x7b")
LINKS = ("ethernet-10", "ethernet-25", "ethernet-100", "infiniband-hdr")
TOPOLOGIES = ("switch", "ring", "torus", "full", "leaf-spine", "random-regular", "fat-tree")
SCHEMES = {
    "parameter-server": {},
    "local-sgd": {"period": 8},
    "diloco": {"period": 30},
    "gossip": {},
    "asynchronous": {},
    "stale-synchronous": {"bound": 2},
    "downpour": {"n_push": 4, "n_fetch": 4},
    "backup-workers": {"backups": 1},
    "elastic-averaging": {"period": 8},
    "asynchronous-diloco": {"period": 20},
}
LAYOUTS = (
    *("dp", "zero-1", "zero-2", "zero-3", "hsdp", "tp", "sp", "pp", "cp", "ep"),
    *("tp+pp", "pp+zero-1", "cp+zero-3", "ep+pp", "sp+zero-1"),
)
KINDS = (*LAYOUTS, *SCHEMES)  # an odd number, so that each has even and odd seeds


class Pair(NamedTuple):
    """A plan, and the two values of one of its keys."""

    kind: str
    keys: dict[str, Any]
    key: str
    values: list[Any]


def generate_pair(seed: int) -> Pair:
    """Return two valid plans that fit in memory."""
    rng, kind = Random(seed), KINDS[seed % len(KINDS)]
    for draw in count():
        if draw % _MAX_DRAWS_OF_ONE_KEY == 0:  # or the keys that always matter would prevail
            subject = rng.choice(["topology", "link", "nodes", "sites", "own", "own"])
        keys, own_sweeps = _draw_job(rng, kind)
        keys |= _draw_network(rng, has_sites=subject == "sites" or rng.random() < 0.1)
        sweeps = {
            "topology": {"network.topology": TOPOLOGIES},
            "link": {"network.link": LINKS},
            "nodes": {"nodes": (keys["nodes"], 2 * keys["nodes"])},
            "sites": {
                "sites.latency": ("1 ms", "20 ms", "100 ms"),
                "sites.bandwidth": ("2 Gbit/s", "10 Gbit/s", "100 Gbit/s"),
            },
            "own": own_sweeps,
        }[subject]
        key = rng.choice(sorted(sweeps))
        pair = Pair(kind, keys, key, rng.sample(sweeps[key], 2))
        if _is_usable(pair, must_differ=seed % 2 == 0):
            return pair
    raise AssertionError


def _draw_job(rng: Random, kind: str) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return a job whose kind of parallelism crosses nodes, and the sweeps over its own keys."""
    parts = kind.split("+")
    nodes = rng.choice([8, 8, 16, 16, 32])
    gpus = rng.choice([1, 1, 4, 8] if nodes < 32 else [1, 1, 2])
    models = MOE_MODELS if "ep" in parts else DENSE_MODELS[: 3 if kind in SCHEMES else None]
    keys = {"model.name": rng.choice(models), "model.sequence_length": 2048, "batch.micro": 1}
    keys |= {
        "device": rng.choice(["a100-sxm4-80gb", "h100"]),
        "nodes": nodes,
        "gpus_per_node": gpus,
    }
    keys["recompute"] = rng.choice(["selective", "full"])
    sweeps: dict[str, Any] = {}
    size = gpus * rng.choice([2, 4] if gpus > 1 else [2, 4, 8])
    if kind == "dp":
        sweeps["synchronization.algorithm"] = ("ring", "double-binary-tree", "halving-doubling")
        sweeps["compression"] = ("bf16", "power-sgd", "top-k")
    if kind in {"dp", *SCHEMES}:
        keys |= {"scheme": "all-reduce" if kind == "dp" else kind} | SCHEMES.get(kind, {})
        others = [name for name in ("all-reduce", "parameter-server", "gossip") if name != kind]
        sweeps["scheme"] = (keys["scheme"], rng.choice(others[kind == "dp" :]))
        if "period" in keys:
            sweeps["period"] = (keys["period"], 4 * keys["period"])
        if rng.random() < 0.2:
            keys["stragglers"] = [{"share": 1 / nodes, "slowdown": 1.5}]
    if parts[-1].startswith("zero"):
        keys["zero"], sweeps["zero"] = int(parts[-1][-1]), (int(parts[-1][-1]), rng.choice([0, 1]))
        if len(set(sweeps["zero"])) == 1:
            sweeps["zero"] = (1, 3)
    if kind == "hsdp":
        keys |= {"zero": 3, "shard": size}
        sweeps["shard"] = (max(gpus, 2), 4 * gpus, nodes * gpus)
    if {"tp", "sp"} & {*parts}:  # a mix may keep TP within a node, as most jobs do
        is_inside = parts[1:] and gpus > 1
        keys |= {"tensor": gpus if is_inside else min(size, 16), "sequence": "sp" in parts}
        sweeps["tensor"] = (keys["tensor"], keys["tensor"] // 2)
    if "pp" in parts:
        keys |= {"pipeline": rng.choice([2, 4, 8]), "schedule": rng.choice(["1f1b", "gpipe"])}
        sweeps |= {"pipeline": (2, 4, 8), "schedule": ("1f1b", "gpipe", "zb-h1")}
    if "cp" in parts:
        keys |= {"context": min(size, 16), "model.sequence_length": 16384}
        keys["context_method"] = rng.choice(["ring", "all-gather", "ulysses"])
        sweeps["context_method"] = ("ring", "all-gather", "ulysses")
        sweeps["context"] = (keys["context"], keys["context"] // 2)
    if "ep" in parts:
        keys |= {"expert": max(size, 8 if kind == "ep" else 4), "zero": 1}
        sweeps["expert"] = (keys["expert"], keys["expert"] * 2)
    replicas = nodes * gpus // keys.get("tensor", 1) // keys.get("context", 1)
    keys["batch.global"] = 2 * max(replicas, 1) * rng.choice([1, 2, 4])
    return keys, sweeps


def _draw_network(rng: Random, *, has_sites: bool) -> dict[str, Any]:
    keys = {"network.link": rng.choice(LINKS)}
    keys["network.topology"] = rng.choice(["switch", rng.choice(TOPOLOGIES)])
    if has_sites:
        keys |= {"sites.count": 2, "sites.latency": rng.choice(["1 ms", "10 ms", "50 ms"])}
        keys["sites.bandwidth"] = rng.choice(["10 Gbit/s", "100 Gbit/s", "400 Gbit/s"])
    return keys


def _is_usable(pair: Pair, *, must_differ: bool) -> bool:
    try:
        results = [simulate(plan) for _, plan in list_plans(pair)]
    except RehearsalError:
        return False
    fast, slow = sorted(results, key=lambda result: result.step_time_s)
    if "no" in (fast.fits, slow.fits):
        return False
    if not must_differ:
        return True
    return slow.step_time_s > MAX_RATIO * fast.step_time_s and (
        slow.step_time_s > MAX_RATIO * simulate(with_ideal_network(slow.plan)).step_time_s
    )


def list_plans(pair: Pair) -> list[tuple[str, Plan]]:
    """Return the two plans by name; a scheme's own keys do not reach the other scheme."""
    plans = []
    for value in pair.values:
        keys = pair.keys | {pair.key: value}
        unused = SCHEMES.get(pair.kind, {}) if keys.get("scheme") != pair.kind else {}
        plan = Plan.from_mapping({}, {key: keys[key] for key in keys if key not in unused})
        plans.append((f"{pair.key} = {value}", plan))
    return plans


def score_pair(pair: Pair) -> tuple[str, str]:
    """Return whether the ratio is kept and the report would call it checked, and a description."""
    line = f"{pair.kind}, {pair.keys['nodes']} x {pair.keys['gpus_per_node']} GPUs,"
    line += f" {pair.keys['network.topology']}, {pair.key} = {pair.values}"
    try:
        result = reduce_comparison(list_plans(pair))
    except RehearsalError as error:
        return "not checked", f"{line}: {error}"
    first, second = result.points
    full = second.full_size_s / first.full_size_s
    if not (first.predicted_s and second.predicted_s):
        return "not checked", f"{line}: {full:.2f}, {first.reason or second.reason}"
    reduced = second.predicted_s / first.predicted_s
    line += f": {full:.2f} at full size, {reduced:.2f} reduced"
    (reason,) = result.unchecked_pairs.values()
    is_kept = max(reduced / full, full / reduced) <= MAX_RATIO
    if reason == NOT_RUN:
        return "kept" if is_kept else "LOST SILENTLY", line
    return "within 20 % but not checked" if is_kept else "not checked", f"{line} ({reason})"


def main(first: int, last: int) -> None:
    """Print each pair and the count of each outcome."""
    outcomes: Counter[str] = Counter()
    for seed in range(first, last):
        outcome, line = score_pair(generate_pair(seed))
        outcomes[outcome] += 1
        print(f"{seed} {outcome}: {line}", flush=True)  # noqa: T201
    print(f"Of {last - first} pairs:", ", ".join(f"{n} {name}" for name, n in outcomes.items()))  # noqa: T201


if __name__ == "__main__":
    parser = build_parser(__doc__)
    parser.add_argument("first", type=int, help="the first seed")
    parser.add_argument("last", type=int, help="the seed after the last one")
    options = parser.parse_args()
    main(options.first, options.last)
