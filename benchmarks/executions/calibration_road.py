"""Calibrate on two emulated nodes, and check the predictions for six against real runs.

    python -m benchmarks.executions.calibration_road MBIT_PER_S... [--budget SECONDS]
        [--keep FOLDER]

For each rate, `calibrate --links` runs under torchrun on two nodes whose links have that rate. Four
schemes are then predicted with and without its profile, from a plan that names only Gigabit
Ethernet. They run on six nodes at the true rate, with real messages and replayed kernels. It needs
torch and what `--network emulated` needs. Two cores keep six links full up to about 400 Mbit/s.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from benchmarks import build_parser
from benchmarks.executions.emulated_torchrun import start_torchrun
from rehearsal import Plan, simulate
from rehearsal.calibration.backend.execution_options import ExecutionOptions
from rehearsal.calibration.backend.plan_support.plan_as_run import plan_for_backend
from rehearsal.calibration.backend.runner import run
from rehearsal.calibration.backend.timed.runner import create_network
from rehearsal.simulator.prediction.resolve import resolve_plan

PLAN = {
    # Six ranks share a few cores, so each step of a ring must outlast their waits for one.
    "model": {"family": "mlp", "widths": [1280] * 3},
    "batch": {"global": 24, "micro": 4},
    # Relaxed schemes compute before they wait, so their real kernels must be short.
    "device_step": {"time": "400 ms"},
    "training": {"precision": "fp32", "optimizer": "sgd", "framework": "torch"},
    "cluster": {
        "device": "gtx-580",
        "nodes": 6,
        "gpus_per_node": 1,
        "network": {"link": "ethernet-1"},
    },
}
SCHEMES = {
    "all-reduce": {},
    "FSDP": {"parallelism.zero": 3},
    "local SGD": {"synchronization.scheme": "local-sgd", "synchronization.period": 2},
    "gossip": {"synchronization.scheme": "gossip"},
}
RUN = ExecutionOptions(network="emulated", compute="timed", steps=5, warm_up=1)
ROW = "{:>7}  {:<11}{:>10}{:>9}{:>12}{:>9}{:>14}{:>9}"


def at_rate(plan: Plan, rate: float) -> Plan:
    """Return the plan with the true rate of its links [Mbit/s]."""
    return plan.replace({"cluster.network.bandwidth": f"{rate} Mbit/s"})


def measure_links(rate: float, profile: Path, options: Sequence[str]) -> None:
    """Run the manual's command on two nodes, and tell it nothing about their link."""
    two_nodes = at_rate(Plan.from_mapping(PLAN, {"cluster.nodes": 2}), rate)
    command = ["-m", "rehearsal", "calibrate", "--links", "--out", str(profile), *options]
    with create_network(resolve_plan(two_nodes)) as network:
        if any(agent.wait() for agent in start_torchrun(network, command)):
            sys.exit("the calibration failed")


def score_schemes(rate: float, profile: Path) -> Iterator[tuple[float, float]]:
    """Print each scheme's row, and yield its error with and without the profile."""
    print(
        ROW.format(
            "Mbit/s",
            "scheme",
            "measured",
            "network",
            "calibrated",
            "error",
            "uncalibrated",
            "error",
        )
    )
    for name, changes in SCHEMES.items():
        plan = plan_for_backend(Plan.from_mapping(PLAN, changes), RUN)
        calibrated = simulate(plan.replace({"cluster.profile": str(profile)}))
        uncalibrated = simulate(plan)
        measured = run(at_rate(plan, rate), RUN).step_time_s
        network_share = 1 - uncalibrated.breakdown.compute_s / measured
        cells = [f"{rate:g}", name, f"{measured:.3f} s", f"{network_share:.0%}"]
        errors = []
        for result in (calibrated, uncalibrated):
            errors.append(result.step_time_s / measured - 1)
            cells += [f"{result.step_time_s:.3f} s", f"{errors[-1]:+.1%}"]
        print(ROW.format(*cells), flush=True)
        yield errors[0], errors[1]


def main() -> None:
    """Score each rate, and print the median errors."""
    parser = build_parser(__doc__)
    parser.add_argument("rates", metavar="MBIT_PER_S", type=float, nargs="+")
    parser.add_argument("--budget", metavar="SECONDS", help="of each calibration")
    parser.add_argument("--keep", metavar="FOLDER", help="an existing folder for the profiles")
    arguments = parser.parse_args()
    if not all(0 < rate <= 1000 for rate in arguments.rates):
        parser.error("the plan's link allows rates above 0 and up to 1000 Mbit/s")
    options = ["--budget", arguments.budget] if arguments.budget else []
    errors: list[tuple[float, float]] = []
    with TemporaryDirectory() as folder:
        for rate in arguments.rates:
            profile = Path(arguments.keep or folder, f"links-{rate:g}.toml").absolute()
            measure_links(rate, profile, options)
            errors += score_schemes(rate, profile)
    calibrated, uncalibrated = (median(map(abs, column)) for column in zip(*errors, strict=True))
    print(
        f"median error of {len(errors)} runs: {calibrated:.1%} calibrated,"
        f" {uncalibrated:.1%} uncalibrated"
    )


if __name__ == "__main__":
    main()
