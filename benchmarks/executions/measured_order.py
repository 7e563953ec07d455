"""Check predictions against runs of `validate --shrink --network emulated` on seeded plans.

    python -m benchmarks.executions.measured_order FILE [--seed N] [--plans N] [--draw-only]

By default, 15 pairs are drawn. The two plans of a pair are one full-size job, and differ either in
the topology or in the scheme. A third each are predicted 20 to 35 %, 35 to 70 % and 70 to 200 %
apart. The score is the number of pairs that are measured in the predicted order.

With `--plans N`, N single plans are drawn that take all schemes in turn, with random topologies,
sites, stragglers and layouts. The score is the number that run and are predicted within 15 %.

Everything is written to FILE before the first run. If FILE exists, its plans are kept, and only the
missing runs are made.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import cycle
from operator import lt
from pathlib import Path
from random import Random
from statistics import median
from typing import Any

from benchmarks import build_parser
from rehearsal import Plan, PlanError, RehearsalError, simulate, validate
from rehearsal.simulator.planning.sections.synchronization_schemes import SCHEME_SPECS
from rehearsal.simulator.process.atomic_write import write_text

PAIR_SCHEMES = ("all-reduce", "parameter-server", "asynchronous", "local-sgd", "gossip")
PAIR_TOPOLOGIES = ("ring", "wheel", "random", "star", "torus", "full")
TOPOLOGIES = (*PAIR_TOPOLOGIES, "switch", "switch", "leaf-spine", "fat-tree", "dragonfly")
RATIO_BANDS = ((1.2, 1.35), (1.35, 1.7), (1.7, 3.0))
NUM_PAIRS = 15
TOLERANCE = 0.15
# Models with their micro-batch sizes; the large ones need a parallel layout.
SMALL_MODELS = {"resnet50": 64, "bert-large": 8, "gpt2-xl": 2, "llama3.2-1b": 1}
LAYOUTS = (
    {"model.name": "llama3-8b", "zero": 3},
    {"model.name": "llama3-8b", "tensor": 4, "pipeline": 2, "zero": 1},
    {"model.name": "llama3-70b", "tensor": 8, "pipeline": 4, "zero": 1},
    {"model.name": "mixtral-8x7b", "expert": 8, "pipeline": 2, "zero": 1, "gpus_per_node": 4},
)
VALUES_BY_KEY: dict[str, Sequence[Any]] = {
    "servers": (None, 1, 2, 4),
    "dedicated_servers": (None, None, True),
    "compression": (None, None, None, None, "fp16", "top-k", "power-sgd"),
    "period": (4, 16, 100),
    "payload": (None, None, "bf16", "int8"),
    "bound": (1, 3),
    "backups": (1, 2),
    "exchange": ("d-psgd", "sgp", "ad-psgd"),
}

Row = dict[str, Any]


def sample_job(rng: Random) -> Row:
    """Sample a data-parallel job at full size, as keys for `Plan.replace`."""
    model, micro = rng.choice(list(SMALL_MODELS.items()))
    nodes = rng.choice((4, 8, 16, 32))
    gpus = rng.choice((1, 1, 4, 8))
    return {
        "model.name": model,
        "batch.micro": micro,
        "batch.global": micro * nodes * gpus * rng.choice((1, 2, 4)),
        "device": rng.choice(("a100", "h100")),
        "nodes": nodes,
        "gpus_per_node": gpus,
        "network.link": rng.choice(("ethernet-10", "ethernet-25", "ethernet-100", "roce-100")),
    }


def sample_plan(rng: Random, scheme: str) -> Row:
    """Sample a job under a scheme, with its options, topology, sites, stragglers and layout."""
    spec = SCHEME_SPECS[scheme]
    keys = sample_job(rng)
    if spec.shares_memory:
        model = {"model.family": "mlp", "model.widths": [rng.choice((1024, 4096))] * 4}
        cpu = {"device": "xeon-8480", "cores": rng.choice((8, 16, 32)), "precision": "fp32"}
        return model | cpu | {"scheme": scheme, "batch.micro": 32, "batch.global": 1024}
    options = {name: rng.choice(values) for name, values in VALUES_BY_KEY.items()}
    options = {name: value for name, value in options.items() if name in spec.keys and value}
    keys |= {f"synchronization.{k}": v for k, v in {**spec.typical_settings, **options}.items()}
    keys |= {"scheme": scheme, "network.topology": rng.choice(TOPOLOGIES)}
    if (spec.reduces_in_step or spec.has_worker_per_site) and rng.random() < 0.5:
        keys |= {"gpus_per_node": 8, "batch.micro": 1, "batch.global": 16 * keys["nodes"]}
        keys |= rng.choice(LAYOUTS)
        keys |= {"workers": rng.choice((2, 4))} if spec.has_worker_per_site else {}
    if rng.random() < 0.25:
        keys |= {"sites.count": 2, "sites.latency": f"{rng.choice((2, 10, 30))} ms"}
        keys["sites.bandwidth"] = f"{rng.choice((5, 25, 100))} Gbit/s"
    elif "bandwidth" in spec.keys and rng.random() < 0.15:
        keys["synchronization.bandwidth"] = f"{rng.choice((1, 5))} Gbit/s"
    if rng.random() < 0.3:
        keys["stragglers"] = [{"share": 1 / 32, "slowdown": rng.choice((1.2, 1.5, 2.0))}]
    return keys


def draw_plans(seed: int, count: int) -> Iterator[Row]:
    """Yield valid plans that fit in memory, taking the schemes in turn."""
    rng = Random(seed)
    for _, scheme in zip(range(count), cycle(SCHEME_SPECS)):
        while True:
            keys = sample_plan(rng, scheme)
            with suppress(RehearsalError):
                if simulate(Plan.from_mapping({}, keys)).status == "completed":
                    break
        yield {"plans": [[keys.get("network.topology"), scheme]], "job": keys}


def build_plan(job: Row, topology: str | None, scheme: str) -> Plan:
    """Build the plan of a job under one topology and scheme."""
    network = {"network.topology": topology} if topology else {}
    return Plan.from_mapping({}, job | network | {"scheme": scheme})


def draw_pairs(seed: int) -> Iterator[Row]:
    """Yield pairs that differ in the scheme and in the topology by turns, the faster plan first."""
    rng = Random(seed)
    topologies = cycle(PAIR_TOPOLOGIES)
    for index, (low, high) in zip(range(NUM_PAIRS), cycle(RATIO_BANDS)):
        topology = None if index % 2 else next(topologies)
        while True:
            job = sample_job(rng)
            if topology:
                choices = [(topology, scheme) for scheme in rng.sample(PAIR_SCHEMES, 2)]
            else:
                scheme = rng.choice(PAIR_SCHEMES)
                choices = [(name, scheme) for name in rng.sample(PAIR_TOPOLOGIES, 2)]
            with suppress(PlanError):
                fast, slow = sorted((simulate(build_plan(job, *c)).step_time_s, c) for c in choices)
                if low <= slow[0] / fast[0] < high:
                    break
        yield {"plans": [fast[1], slow[1]], "job": job}


def measure(row: Row) -> Row:
    """Reduce and run the plans of a row together; return their times, or why there are none."""
    load = round(os.getloadavg()[0], 1)
    plans = [build_plan(row["job"], *choice) for choice in row["plans"]]
    try:
        result = validate(plans, shrink=True, network="emulated").details
    except RehearsalError as error:
        return {"measured_s": [None], "reason": str(error)}
    if result.is_interrupted:
        raise KeyboardInterrupt
    times = ("full_size_s", "predicted_s", "measured_s")
    return {name: [point[name] for point in result.rows] for name in times} | {
        "reason": "; ".join(point.reason for point in result.points if point.reason),
        "ledger_equal": result.is_comm_as_predicted,
        "load": load,
    }


def list_errors(row: Row) -> list[float]:
    """Return the error of each plan of a row; empty unless all of them ran."""
    if not all(row.get("measured_s", [None])):
        return []
    return [p / m - 1 for p, m in zip(row["predicted_s"], row["measured_s"], strict=True)]


def format_row(row: Row) -> str:
    """Format a row's plans, and their predicted and measured step times."""
    labels = (f"{scheme} on {topology or 'one node'}" for topology, scheme in row["plans"])
    names = "".join(label.ljust(36) for label in labels)
    if not (errors := list_errors(row)):
        return names + row.get("reason", "")
    times = zip(row["predicted_s"], row["measured_s"], errors, strict=True)
    cells = "".join(f"{p:7.2f} s{m:7.2f} s{error:+8.1%}" for p, m, error in times)
    if not row.get("ledger_equal", True):
        cells += "  ledger UNEQUAL"
    return names + cells


def main() -> None:
    """Draw the plans, make the missing runs and print the score."""
    parser = build_parser(__doc__)
    parser.add_argument("file", type=Path)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--plans", type=int, help="draw this many single plans instead of pairs")
    parser.add_argument("--draw-only", action="store_true", help="write the plans, and run none")
    arguments = parser.parse_args()
    path = arguments.file
    seed = arguments.seed

    def save() -> None:
        write_text(path, "".join(json.dumps(row) + "\n" for row in rows))

    if path.exists():
        rows = [json.loads(line) for line in path.read_text("utf-8").splitlines()]
    else:
        rows = list(draw_plans(seed, arguments.plans) if arguments.plans else draw_pairs(seed))
        save()
    print("plans, then the predicted time, measured time and error of each")
    for row in rows:
        if not (arguments.draw_only or row.get("measured_s")):
            row.update(measure(row))
            save()
        print(format_row(row), flush=True)
    finished = [row for row in rows if list_errors(row)]
    if not finished:
        return
    errors = [error for row in finished for error in list_errors(row)]
    if len(rows[0]["plans"]) == 2:
        num_in_order = sum(fast < slow for fast, slow in (row["measured_s"] for row in finished))
        print(f"{num_in_order} of {len(rows)} pairs have the order that was predicted at full size")
        apart = [
            row for row in finished if max(row["predicted_s"]) >= 1.2 * min(row["predicted_s"])
        ]
        num_kept = sum(lt(*row["predicted_s"]) == lt(*row["measured_s"]) for row in apart)
        print(f"{num_kept} of the {len(apart)} that are 20 % apart when reduced have that order")
    else:
        num_close = sum(abs(error) <= TOLERANCE for error in errors)
        print(f"{len(finished)} of {len(rows)} plans ran, and {num_close} are within 15 %")
    print(
        f"step time: median error {median(map(abs, errors)):.1%},"
        f" worst {max(errors, key=abs):+.1%}, bias {median(errors):+.1%}"
    )


if __name__ == "__main__":
    main()
