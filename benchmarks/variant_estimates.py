"""Error and CPU time of the HTML report's estimates, against the full simulation.

Draws seeded plans of 256 to 1,024 GPUs on contended graphs. For each plan whose page
would use estimates, it compares the single changes of the sensitivity chart.

    python benchmarks/variant_estimates.py [--plans 20] [--seed 0]
"""

from __future__ import annotations

import argparse
from random import Random
from time import process_time
from typing import Any

import numpy as np

from rehearsal import Plan, simulate
from rehearsal.simulator.output.page.moves import questions
from rehearsal.simulator.output.page.variants import variant_method
from rehearsal.simulator.prediction.sweeping.measuring import Estimate
from rehearsal.simulator.prediction.sweeping.predicting import answered

LAYOUTS: tuple[tuple[str, dict[str, Any]], ...] = (
    ("llama3-70b", {"tensor": 8, "pipeline": 4, "zero": 1}),
    ("llama3-70b", {"tensor": 4, "pipeline": 8, "context": 2, "zero": 1}),
    ("llama3-8b", {"zero": 3, "shard": 64}),
    ("llama3-8b", {"tensor": 2, "zero": 1}),
    ("mixtral-8x7b", {"tensor": 2, "pipeline": 4, "expert": 8, "zero": 1}),
    ("qwen3-235b-a22b", {"pipeline": 8, "expert": 32, "zero": 1, "balance": "time"}),
)
LEAVES = {"topology": "leaf-spine", "leaves": 8, "spines": 4}
SLOW_UPLINK = [{"link": ["switch 1", "switch 8"], "factor": 0.25}]
NETWORKS: tuple[dict[str, Any], ...] = (
    {"topology": "fat-tree"},
    {"topology": "fat-tree", "multipath": "hashed"},
    LEAVES | {"oversubscription": 4},
    LEAVES | {"oversubscription": 2, "multipath": "hashed"},
    LEAVES | {"degraded": SLOW_UPLINK},
    {"topology": "rail-optimized", "groups": 4, "spines": 8, "oversubscription": 2},
    {"topology": "torus"},
)
LINKS = ("infiniband-hdr", "infiniband-ndr")
MOST_CHANGES = 16


def drawn(rng: Random) -> Plan:
    """A plan on a contended graph."""
    model, parallelism = rng.choice(LAYOUTS)
    nodes = rng.choice((32, 64, 128))
    nics = {"link": rng.choice(LINKS), "adapters_per_node": 8}
    return Plan.model_validate(
        {
            "model": {"name": model},
            "batch": {"global": nodes * rng.choice((8, 16)), "micro": 1},
            "parallelism": parallelism,
            "cluster": {
                "device": "h100-sxm5-80gb",
                "nodes": nodes,
                "devices_per_node": 8,
                "network": nics | rng.choice(NETWORKS),
            },
        }
    )


def main() -> None:
    """Measure, and print each error above 2 % and a summary."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--plans", type=int, default=20)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    rng, errors, estimated = Random(options.seed), [], 0
    cpu = {"estimate": 0.0, "event": 0.0}
    for number in range(options.plans):
        plan = drawn(rng)
        estimate = variant_method(simulate(plan))
        if not isinstance(estimate, Estimate):
            continue
        estimated += 1
        for question in questions(plan, estimate, MOST_CHANGES):
            times = []
            for name, method in zip(cpu, (estimate, "event"), strict=True):
                start = process_time()
                measures = answered(question._replace(method=method)).measures
                cpu[name] += process_time() - start
                times += [measures.step_time_s] if measures else []
            if times:
                errors.append(times[0] / times[1] - 1)
                if abs(errors[-1]) > 0.02:
                    print(f"plan {number}, {question.settings}: {errors[-1]:+.1%}")
    median, most, worst = np.percentile(np.abs(errors), (50, 90, 100))
    print(f"{estimated} of {options.plans} pages use estimates; {len(errors)} variants")
    print(f"error: median {median:.2%}, 90 % within {most:.2%}, worst {worst:.1%}")
    print(f"CPU time over the full simulation's: {cpu['estimate'] / cpu['event']:.2f}")


if __name__ == "__main__":
    main()
