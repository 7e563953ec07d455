"""Check the predicted order of topologies and schemes against real runs on slow emulated links.

    python benchmarks/measured_order.py FILE [--seed N] [--draw-only]

The two plans of a pair are one random job, and differ either in the topology or in the scheme. The
pairs are drawn from predictions alone, a third each 20 to 35 %, 35 to 70 % and 70 to 200 % apart,
and written to FILE before the first run. Each plan then runs on Gloo in network namespaces, and
sleeps in place of its kernels. If FILE exists, its pairs and predictions are kept, and only the
missing runs are made. The goal is the measured order in 14 of 15 pairs.
"""

from __future__ import annotations

import argparse
import json
import os
from collections.abc import Iterator
from itertools import cycle
from math import sqrt
from pathlib import Path
from random import Random
from statistics import median
from typing import Any

from rehearsal import Plan, simulate
from rehearsal.calibration.studies.random_networks import TOPOLOGIES
from rehearsal.calibration.torch_engine.runner import RunOptions, plan_for_backend, run
from rehearsal.simulator.process.atomic_write import write_text

KEYS_BY_SCHEME = {
    "all-reduce": ("ring_order",),
    "parameter-server": ("servers",),
    "asynchronous": ("servers",),
    "local-sgd": ("ring_order", "period"),
    "gossip": ("neighbors",),
}
SCHEMES = tuple(KEYS_BY_SCHEME)
RATIO_BANDS = ((1.2, 1.35), (1.35, 1.7), (1.7, 3.0))
NUM_PAIRS = 15
LINK_BYTES_PER_S = 50e6 / 8
MAX_STEP_TIME = 3.0  # [s]
NUM_LAYERS = 3
RUN_OPTIONS = RunOptions(network="emulated", compute="timed", steps=6, warm_up=2)

Row = dict[str, Any]


def sample_job(rng: Random) -> Row:
    """Sample what the plans of a pair share. One link takes longer for the model than compute."""
    num_hosts = rng.choice((5, 6))
    model_bytes = rng.uniform(0.3, 0.6) * LINK_BYTES_PER_S
    return {
        "hosts": num_hosts,
        "width": 8 * round(sqrt(model_bytes / 4 / NUM_LAYERS) / 8),
        "compute_s": round(rng.uniform(0.15, 0.3), 2),
        "graph_seed": rng.randrange(99),
        "ring_order": rng.choice(("auto", "rank")),
        "servers": rng.choice((1, 2, num_hosts)),
        "period": rng.choice((1, 2)),
        "neighbors": rng.choice(("ring", "complete")),
    }


def build_plan(job: Row, topology: str, scheme: str) -> Plan:
    """Build the plan of a job under one topology and scheme."""
    network = {"topology": topology, "link": "ethernet-1", "bandwidth": f"{LINK_BYTES_PER_S} B/s"}
    if topology == "random":
        network |= {"probability": 0.4, "seed": job["graph_seed"]}
    return Plan.from_mapping(
        {
            "model": {"family": "mlp", "widths": [job["width"]] * (NUM_LAYERS + 1)},
            "batch": {"global": job["hosts"], "micro": 1},
            "training": {"precision": "fp32", "optimizer": "sgd"},
            "synchronization": {"scheme": scheme}
            | {key: job[key] for key in KEYS_BY_SCHEME[scheme]},
            "device_step": {"time": f"{job['compute_s']} s"},
            "cluster": {
                "device": "gtx-580",
                "profile": "gloo-emulated",
                "nodes": job["hosts"],
                "network": network | {"multipath": "one"},
            },
        }
    )


def predict_step_time(plan: Plan) -> float:
    """Predict a plan as the real backend runs it."""
    return round(simulate(plan_for_backend(plan, RUN_OPTIONS)).step_time_s, 4)


def measure_step_time(plan: Plan) -> float:
    """Run a plan, and return the time in which all its workers process one global batch."""
    result = run(plan, RUN_OPTIONS)
    if plan.synchronization.spec.has_independent_workers:
        return round(plan.world_size / sum(result.worker_steps_per_s), 4)
    return round(median(result.step_times), 4)


def draw_pairs(seed: int) -> Iterator[Row]:
    """Yield pairs that differ in the scheme and in the topology by turns, the faster plan first."""
    rng, topologies = Random(seed), cycle(TOPOLOGIES)
    for index, (low, high) in zip(range(NUM_PAIRS), cycle(RATIO_BANDS)):
        topology = None if index % 2 else next(topologies)
        while True:
            job = sample_job(rng)
            if topology:
                choices = [(topology, scheme) for scheme in rng.sample(SCHEMES, 2)]
            else:
                scheme = rng.choice(SCHEMES)
                choices = [(name, scheme) for name in rng.sample(TOPOLOGIES, 2)]
            fast, slow = sorted((predict_step_time(build_plan(job, *c)), c) for c in choices)
            if low <= slow[0] / fast[0] < high and slow[0] <= MAX_STEP_TIME:
                break
        yield {
            "plans": [fast[1], slow[1]],
            "job": job,
            "predicted_s": [fast[0], slow[0]],
            "measured_s": [],
            "load": [],
        }


def format_pair(pair: Row) -> str:
    """Format a pair's plans, and the ratio of their predicted and of their measured step times."""
    names = "".join(f"{f'{scheme} on {topology}':<28}" for topology, scheme in pair["plans"])
    times = pair["predicted_s"], pair["measured_s"]
    return names + "".join(f"{slow / fast:10.2f}" for fast, slow in filter(None, times))


def main() -> None:
    """Draw the pairs, make the missing runs and print how many have the predicted order."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("file", type=Path)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--draw-only", action="store_true", help="write the pairs, and run none")
    arguments = parser.parse_args()
    path = arguments.file

    def save() -> None:
        write_text(path, "".join(json.dumps(pair) + "\n" for pair in pairs))

    if path.exists():
        pairs = [json.loads(line) for line in path.read_text("utf-8").splitlines()]
    else:
        pairs = list(draw_pairs(arguments.seed))
        save()
    print(f"{'predicted faster':<28}{'predicted slower':<28}{'predicted':>10}{'measured':>10}")
    for pair in pairs:
        if not (arguments.draw_only or pair["measured_s"]):
            for choice in pair["plans"]:
                pair["load"].append(round(os.getloadavg()[0], 1))
                pair["measured_s"].append(measure_step_time(build_plan(pair["job"], *choice)))
            save()
        print(format_pair(pair), flush=True)
    if arguments.draw_only:
        return
    num_in_order = sum(fast < slow for fast, slow in (pair["measured_s"] for pair in pairs))
    errors = [
        predicted / measured - 1
        for pair in pairs
        for predicted, measured in zip(pair["predicted_s"], pair["measured_s"], strict=True)
    ]
    print(f"{num_in_order} of {len(pairs)} pairs have the predicted order")
    print(
        f"step time: median error {median(map(abs, errors)):.1%},"
        f" worst {max(errors, key=abs):+.1%}, bias {median(errors):+.1%}"
    )


if __name__ == "__main__":
    main()
