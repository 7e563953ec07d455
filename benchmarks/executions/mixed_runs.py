"""Check predictions for GPUs of two speeds against eight real runs on an emulated network.

    python -m benchmarks.executions.mixed_runs [--steps 3] [--predict-only]

Four jobs each run with an even split and with one that is balanced by time: two balance their
pipeline stages, and two their micro-batches. Ranks send the real messages over shaped links, and
sleep for the predicted time of their own kernels. The runs take about eight minutes, and need what
`simulate validate --network emulated` does.

Replayed kernels test how unequal ranks wait for each other and share links. They cannot show that
a GPU's kernel times, or the ratio of two GPUs' speeds, are right. Nor do they show NCCL between
GPU types, or memory.
"""

from __future__ import annotations

import os
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from benchmarks import build_parser
from rehearsal import Plan, simulate, validate
from rehearsal.calibration.backend.plan_support.uneven_split import find_uneven_split
from rehearsal.simulator.prediction.results.prediction import get_resolved_plan

# The devices are so slow that a small model's kernels take far longer than a sleep can be late.
PEAKS = {"fast": "40 GFLOP/s", "slow": "16 GFLOP/s"}
DEVICE_FILE = """
name = "{name}"
memory = "64 GiB"
memory_bandwidth = "1 TB/s"
num_units = 8
architecture = "x86"
fabric = "qpi"
profile = "gloo-emulated"
peak = {{ fp32 = "{peak}" }}
source = {{ name = "assumed", locator = "not a real device" }}
"""

Keys = dict[str, Any]

COMMON_KEYS: Keys = {
    "model.family": "llama",
    "model.layers": 16,
    "model.hidden": 256,
    "model.heads": 4,
    "model.feed_forward": 704,
    "model.sequence_length": 64,
    "model.vocabulary": 256,
    "batch.micro": 1,
    "training.precision": "fp32",
    "training.optimizer": "sgd",
    "synchronization.bucket": "4 MB",
    "cluster.network.link": "ethernet-1",
    "network.topology": "star",
    "cluster.network.multipath": "one",
}


class Pair(NamedTuple):
    """A job that runs with an even split, and with `balance_key` set to "time".

    Fields:
        groups: The device and the number of nodes of each group, in rank order.
    """

    name: str
    balance_key: str
    groups: tuple[tuple[str, int], ...]
    keys: Keys


PAIRS = (
    Pair(
        "PP 4, 1F1B, 200 Mbit/s",
        "parallelism.balance",
        (("fast", 2), ("slow", 2)),
        {"pipeline": 4, "batch.global": 32, "network.bandwidth": "200 Mbit/s"},
    ),
    Pair(
        "PP 3 x DP 2, GPipe, 20 Mbit/s",
        "parallelism.balance",
        (("fast", 6),),
        {
            "model.layers": 18,
            "pipeline": 3,
            "schedule": "gpipe",
            "batch.global": 32,
            "stragglers": [{"nodes": [2, 3], "slowdown": 3}],
            "network.bandwidth": "20 Mbit/s",
        },
    ),
    Pair(
        "DP 4, ring, 200 Mbit/s",
        "batch.balance",
        (("fast", 2), ("slow", 2)),
        {"batch.global": 40, "network.topology": "ring", "network.bandwidth": "200 Mbit/s"},
    ),
    Pair(
        "PP 2 x DP 3, ZeRO-1, 40 Mbit/s",
        "batch.balance",
        (("slow", 1), ("fast", 2), ("slow", 1), ("fast", 2)),
        {"pipeline": 2, "zero": 1, "batch.global": 48, "network.bandwidth": "40 Mbit/s"},
    ),
)


class Outcome(NamedTuple):
    """The predicted and the measured step time of one plan [s]."""

    predicted: float
    measured: float

    @property
    def error(self) -> float:
        """Predicted ÷ measured - 1."""
        return self.predicted / self.measured - 1


def build_plans(pair: Pair, folder: Path) -> list[Plan]:
    """Return a pair's even and balanced plan; their device files are written to `folder`."""
    groups = []
    for name, num_nodes in pair.groups:
        path = folder / f"{name}.toml"
        path.write_text(DEVICE_FILE.format(name=name, peak=PEAKS[name]), "utf-8")
        groups.append({"device": str(path), "nodes": num_nodes})
    even = Plan.from_mapping({}, COMMON_KEYS | {"cluster.groups": groups} | pair.keys)
    return [even, even.replace({pair.balance_key: "time"})]


def describe(plan: Plan) -> str:
    """Format a plan's split, its predicted step and the share of it that the links cost."""
    result = simulate(plan)
    split = find_uneven_split(get_resolved_plan(result))
    shares = split.blocks_per_stage or split.microbatches
    label = "/".join(map(str, shares)) if shares else "even"
    ideal = simulate(plan.replace({"network.bandwidth": "1 TB/s"}))
    network_share = 1 - ideal.step_time_s / result.step_time_s
    return f"  {label:<14}{network_share:8.0%}{result.step_time_s:10.2f} s"


def measure(plan: Plan, num_steps: int) -> Outcome:
    """Run a plan with replayed kernels, and check that it sent what was predicted."""
    result = validate(plan, network="emulated", compute="timed", steps=num_steps).details
    (comparison,) = result.comparisons
    if not comparison.is_comm_as_predicted:
        raise AssertionError(f"the ledger differs: {comparison.comm_mismatches}")
    return Outcome(comparison.predicted.step_time_s, comparison.measured.step_time_s)


def print_score(pairs: list[list[Outcome]]) -> None:
    """Print the errors of all runs, and how many pairs have the predicted order."""
    errors = [outcome.error for pair in pairs for outcome in pair]
    print(
        f"median error {median(map(abs, errors)):.1%},"
        f" worst {max(errors, key=abs):+.1%}, bias {median(errors):+.1%}; all ledgers are equal"
    )
    num_in_order = sum(
        (balanced.predicted < even.predicted) == (balanced.measured < even.measured)
        for even, balanced in pairs
    )
    print(f"{num_in_order} of {len(pairs)} pairs have the predicted order")


def main() -> None:
    """Predict and run the eight plans, and print the score."""
    parser = build_parser(__doc__)
    parser.add_argument("--steps", type=int, default=3, help="timed steps of each run")
    parser.add_argument("--predict-only", action="store_true", help="run no plan")
    arguments = parser.parse_args()
    print(f"{'  split':<16}{'network':>8}{'predicted':>12}{'measured':>12}{'error':>9}{'load':>7}")
    outcomes_by_pair = []
    with TemporaryDirectory() as folder:
        for pair in PAIRS:
            print(pair.name)
            outcomes = []
            for plan in build_plans(pair, Path(folder)):
                row = describe(plan)
                if not arguments.predict_only:
                    outcome = measure(plan, arguments.steps)
                    outcomes.append(outcome)
                    row += f"{outcome.measured:10.2f} s{outcome.error:+9.1%}"
                    row += f"{os.getloadavg()[0]:7.1f}"
                print(row, flush=True)
            outcomes_by_pair.append(outcomes)
    if not arguments.predict_only:
        print_score(outcomes_by_pair)


if __name__ == "__main__":
    main()
