"""Validate one and two nodes under torchrun, calibrate from that file, and validate four nodes.

    python -m benchmarks.executions.validation_road MBIT_PER_S [--keep FOLDER]

The nodes are network namespaces whose links have that rate. The plan names only Gigabit Ethernet.
Messages are real and kernels are replayed. Four kinds of parallelism run on four nodes, once with
the profile and once without. It needs torch and what `--network emulated` needs.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks import build_parser
from benchmarks.executions.emulated_torchrun import start_torchrun
from rehearsal import Plan
from rehearsal.calibration.backend.emulated_network.network import EmulatedNetwork
from rehearsal.calibration.backend.timed.runner import create_network
from rehearsal.simulator.prediction.resolve import resolve_plan

PLAN = {
    # An old GPU, so that compute and communication both take a good part of a step.
    "model": {
        "family": "gpt",
        "layers": 4,
        "hidden": 256,
        "heads": 8,
        "sequence_length": 512,
        "vocabulary": 4096,
    },
    "batch": {"global": 8, "micro": 1},
    "training": {"precision": "fp32"},
    "cluster": {
        "device": "gtx-580",
        "nodes": 4,
        "gpus_per_node": 1,
        "network": {"link": "ethernet-1"},
    },
}
KINDS = "parallelism=data,fsdp,tensor,pipeline"


def validate(network: EmulatedNetwork, folder: Path, out: str, options: Sequence[str]) -> float:
    """Run `validate` under torchrun on all nodes, and return its median error."""
    command = ["-m", "rehearsal", "validate", "plan.toml", "--compute", "timed", "--out", out]
    for agent in start_torchrun(network, [*command, *options], cwd=folder):
        agent.wait()  # without a profile, a reversed pair may give an exit code
    error = json.loads((folder / out).read_text("utf-8"))["median_error"]
    if error is None:
        raise SystemExit("no run got its CPU cores; repeat this on an idle machine")
    return float(error)


def main() -> None:
    """Follow the road once, and print the median errors."""
    parser = build_parser(__doc__)
    parser.add_argument("rate", metavar="MBIT_PER_S", type=float)
    parser.add_argument("--keep", metavar="FOLDER", help="an existing folder for the files")
    arguments = parser.parse_args()
    if not 0 < arguments.rate <= 1000:
        parser.error("the plan's link allows rates above 0 and up to 1000 Mbit/s")
    plan = Plan.from_mapping(PLAN)
    site = plan.replace({"cluster.network.bandwidth": f"{arguments.rate} Mbit/s"})
    with TemporaryDirectory() as temporary, create_network(resolve_plan(site)) as network:
        folder = Path(arguments.keep or temporary)
        plan.save(folder / "plan.toml")
        validate(network, folder, "small.json", ["--over", "nodes=1,2"])
        command = [sys.executable, "-m", "rehearsal", "calibrate"]
        subprocess.run([*command, "--from-run", "plan.toml", "small.json"], cwd=folder, check=True)
        with_profile = ["--over", KINDS, "--set", "profile=site.toml"]
        calibrated = validate(network, folder, "calibrated.json", with_profile)
        uncalibrated = validate(network, folder, "uncalibrated.json", ["--over", KINDS])
    print(f"median error on four nodes: {calibrated:.1%} calibrated, {uncalibrated:.1%} without")


if __name__ == "__main__":
    main()
