"""Validate three published compressed schemes on emulated networks.

    python -m tests.calibration.backend.async_training.published_scheme_runs

The plans run as they are, on six hosts. Use an idle machine.

At first score, the step times were within 2 %.
"""

from statistics import median

from rehearsal import Plan, validate
from tests.calibration.backend.emulated_network.long_link_runs import JOB
from tests.programs.command_line import build_parser
from tests.samples.published_schemes import choco_sgd, distributed_lion, motef

HOSTS = {"model.widths": [320] * 5, "nodes": 6, "batch.global": 6}
NETWORKS = {
    "star": {"topology": "star", "network.bandwidth": "10 Mbit/s"},
    "ring": {"topology": "ring", "network.bandwidth": "10 Mbit/s"},
    "two sites": {"sites.count": 2, "sites.bandwidth": "10 Mbit/s", "sites.latency": "20 ms"},
}


def main():
    """Print the predicted and the measured step time of each point."""
    errors = []
    for scheme in (choco_sgd, motef, distributed_lion):
        for name, network in NETWORKS.items():
            plan = Plan.from_mapping({}, JOB | HOSTS | network | {"scheme": scheme})
            (run,) = validate(
                plan, network="emulated", compute="timed", steps=6
            ).details.comparisons
            assert not run.comm_mismatches
            predicted = run.predicted.step_time_s
            measured = run.measured.step_time_s
            errors.append(predicted / measured - 1)
            times = f"{predicted:.3f} s, {measured:.3f} s"
            print(f"{scheme.__name__}, {name}: {times}, {errors[-1]:+.1%}")  # noqa: T201
    print(f"median error {median(map(abs, errors)):.1%}, largest {max(errors, key=abs):+.1%}")  # noqa: T201


if __name__ == "__main__":
    build_parser(__doc__).parse_args()
    main()
