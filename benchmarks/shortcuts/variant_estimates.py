"""Compare the HTML report's fast step-time estimates with full simulations.

It samples plans of 256 to 1,024 GPUs on contended graphs. For each plan whose page would use
estimates, it compares the one-key changes of the sensitivity chart that are estimated.

    python -m benchmarks.shortcuts.variant_estimates [--plans 20] [--seed 0]
"""

from __future__ import annotations

from random import Random
from time import process_time
from typing import Any

import numpy as np

from benchmarks import build_parser
from rehearsal import Plan, simulate
from rehearsal.simulator.output.html_page.sensitivity import list_single_changes
from rehearsal.simulator.prediction.proposals import get_baseline
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.sweeping.point_evaluation import PointRequest, predict_point

MODELS_AND_PARALLELISM: tuple[tuple[str, dict[str, Any]], ...] = (
    ("llama3-70b", {"tensor": 8, "pipeline": 4, "zero": 1}),
    ("llama3-70b", {"tensor": 4, "pipeline": 8, "context": 2, "zero": 1}),
    ("llama3-8b", {"zero": 3, "shard": 64}),
    ("llama3-8b", {"tensor": 2, "zero": 1}),
    ("mixtral-8x7b", {"tensor": 2, "pipeline": 4, "expert": 8, "zero": 1}),
    ("qwen3-235b-a22b", {"pipeline": 8, "expert": 32, "zero": 1, "balance": "time"}),
)
LEAF_SPINE = {"topology": "leaf-spine", "leaves": 8, "spines": 4}
SLOW_UPLINK = [{"link": ["switch 1", "switch 8"], "factor": 0.25}]
NETWORKS: tuple[dict[str, Any], ...] = (
    {"topology": "fat-tree"},
    {"topology": "fat-tree", "multipath": "hashed"},
    LEAF_SPINE | {"oversubscription": 4},
    LEAF_SPINE | {"oversubscription": 2, "multipath": "hashed"},
    LEAF_SPINE | {"degraded": SLOW_UPLINK},
    {"topology": "rail-optimized", "groups": 4, "spines": 8, "oversubscription": 2},
    {"topology": "torus"},
)
LINKS = ("infiniband-hdr", "infiniband-ndr")
MAX_CHANGES = 16


def sample_plan(rng: Random) -> Plan:
    """Sample a plan of 256 to 1,024 GPUs on a network topology with shared links."""
    model, parallelism = rng.choice(MODELS_AND_PARALLELISM)
    num_nodes = rng.choice((32, 64, 128))
    nics = {"link": rng.choice(LINKS), "nics_per_node": 8}
    return Plan.model_validate(
        {
            "model": {"name": model},
            "batch": {"global": num_nodes * rng.choice((8, 16)), "micro": 1},
            "parallelism": parallelism,
            "cluster": {
                "device": "h100-sxm5-80gb",
                "nodes": num_nodes,
                "gpus_per_node": 8,
                "network": nics | rng.choice(NETWORKS),
            },
        }
    )


def main() -> None:
    """Run the benchmark, then print each error above 2 % and a summary."""
    parser = build_parser(__doc__)
    parser.add_argument("--plans", type=int, default=20)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    rng = Random(options.seed)
    errors = []
    num_estimated = 0
    cpu_time = {"estimate": 0.0, "event": 0.0}
    for plan_index in range(options.plans):
        plan = sample_plan(rng)
        estimate = get_baseline(simulate(plan))
        if estimate.traffic is None:
            continue
        num_estimated += 1
        for variant in list_single_changes(resolve_plan(plan), MAX_CHANGES):
            times = []
            for name, method in zip(cpu_time, (estimate, "event"), strict=True):
                start = process_time()
                request = PointRequest(plan, variant.changes, variant.overrides(plan), method, None)
                metrics = predict_point(request).measures
                if name == "estimate" and not (metrics and metrics.is_estimate):
                    break
                cpu_time[name] += process_time() - start
                times += [metrics.step_time_s] if metrics else []
            if times:
                errors.append(times[0] / times[1] - 1)
                if abs(errors[-1]) > 0.02:
                    print(f"plan {plan_index}, {variant.changes}: {errors[-1]:+.1%}")
    median, p90, worst = np.percentile(np.abs(errors), (50, 90, 100))
    print(f"{num_estimated} of {options.plans} pages use estimates; {len(errors)} variants")
    print(f"error: median {median:.2%}, 90 % within {p90:.2%}, worst {worst:.1%}")
    print(f"CPU time over the full simulation's: {cpu_time['estimate'] / cpu_time['event']:.2f}")


if __name__ == "__main__":
    main()
