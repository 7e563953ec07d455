"""Validate collectives, pipelines and DiLoCo on emulated links of 1, 20 and 100 ms.

    python -m tests.calibration.backend.emulated_network.long_link_runs [KIND ...]

The plans run as they are, so their latencies are not scaled. Use an idle machine.

At first score, the median step time was 0.6 % off. A tree on a wheel was up to 29 % too fast,
because small chunks kept the CPUs busy; with larger ones, three other wheels are within 14 %.
"""

from statistics import median

from rehearsal import Plan, validate
from tests.programs.command_line import build_parser

JOB = {"model.family": "mlp", "model.widths": [256] * 5, "batch.micro": 1, "bucket": "500 kB"}
JOB |= {"optimizer": "sgd", "training.precision": "fp32", "device_step.time": "0.3 s"}
JOB |= {"device": "gtx-580", "cluster.profile": "gloo-emulated"}
JOB |= {"network.link": "ethernet-1", "network.bandwidth": "100 Mbit/s", "multipath": "one"}
JOB |= {"nodes": 4, "batch.global": 4}
SITES = {"sites.count": 2, "sites.bandwidth": "40 Mbit/s"}
EIGHT_HOSTS = {"nodes": 8, "batch.global": 8}
PIPELINE = SITES | {"pipeline": 4, "batch.micro": 32, "batch.global": 256}
PIPELINE |= {"model.widths": [256] * 9}
OVERLAPPED = PIPELINE | {"overlap_sends": True, "batch.micro": 128, "batch.global": 2048}
WHEEL = {"topology": "wheel", "network.bandwidth": "20 Mbit/s"}
FOUR_SITES = {"sites.count": 4, "sites.bandwidth": "10 Mbit/s"}
KINDS = {
    "ring": SITES | {"algorithm": "ring"},
    "tree": SITES | {"algorithm": "double-binary-tree"},
    "pipeline": PIPELINE,
    "diloco": SITES | {"scheme": "diloco", "period": 2},
    "gpipe": OVERLAPPED | {"schedule": "gpipe"},
    "1f1b": OVERLAPPED | {"schedule": "1f1b"},
    "wheel": EIGHT_HOSTS | WHEEL | {"algorithm": "double-binary-tree"},
    "site-sums": EIGHT_HOSTS | FOUR_SITES | {"algorithm": "hierarchical"},
}
KINDS["unequal-sites"] = KINDS["site-sums"] | {"sites.nodes": [3, 2, 2, 1]}
for hosts, mbits, widths in ((5, 50, [640] * 3), (6, 30, [384] * 4), (7, 10, [320] * 3)):
    sizes = {"nodes": hosts, "batch.global": hosts, "model.widths": widths}
    KINDS[f"wheel-{hosts}"] = KINDS["wheel"] | sizes | {"network.bandwidth": f"{mbits} Mbit/s"}
LATENCIES = (0.001, 0.02, 0.1)


def run_point(kind, latency):
    """Return the comparison of one plan's prediction with its run."""
    latency_key = "sites.latency" if "sites.count" in KINDS[kind] else "hop_latency"
    plan = Plan.from_mapping({}, JOB | KINDS[kind] | {latency_key: f"{latency} s"})
    steps = 3 * plan.synchronization.cycle_steps
    result = validate(plan, network="emulated", compute="timed", steps=steps)
    return result.details.comparisons[0]


def main(kinds):
    """Print each point, the latencies that a step of each plan waits for, and the errors."""
    errors = []
    for kind in kinds:
        runs = [run_point(kind, latency) for latency in LATENCIES]
        times = [(run.predicted.step_time_s, run.measured.step_time_s) for run in runs]
        for latency, (predicted, measured) in zip(LATENCIES, times, strict=True):
            errors.append(predicted / measured - 1)
            print(f"{kind} at {latency} s: {predicted:.3f} s, {measured:.3f} s, {errors[-1]:+.1%}")  # noqa: T201
        span = LATENCIES[-1] - LATENCIES[0]
        counts = ((far - near) / span for near, far in zip(times[0], times[-1], strict=True))
        print("latencies per step: {:.1f} predicted, {:.1f} measured".format(*counts))  # noqa: T201
    print(f"median error {median(map(abs, errors)):.1%}, largest {max(errors, key=abs):+.1%}")  # noqa: T201


if __name__ == "__main__":
    parser = build_parser(__doc__)
    parser.add_argument("kinds", metavar="KIND", nargs="*", help=", ".join(KINDS))
    options = parser.parse_args()
    main(options.kinds or KINDS)
