"""Validate a ring, a tree, a pipeline and DiLoCo between two sites at 1, 20 and 100 ms.

    python -m tests.torch.long_link_runs [HOSTS]

The plans run as they are, so their latencies are not scaled. Use an idle machine.
"""

import sys
from statistics import median

from rehearsal import Plan, validate

JOB = {"model.family": "mlp", "model.widths": [256] * 5, "batch.micro": 1, "bucket": "500 kB"}
JOB |= {"optimizer": "sgd", "training.precision": "fp32", "device_step.time": "0.3 s"}
JOB |= {"device": "gtx-580", "cluster.profile": "gloo-emulated"}
JOB |= {"network.link": "ethernet-1", "network.bandwidth": "100 Mbit/s", "multipath": "one"}
JOB |= {"sites.count": 2, "sites.bandwidth": "40 Mbit/s"}
LATENCIES = (0.001, 0.02, 0.1)
KINDS = ("ring", "tree", "pipeline", "diloco")


def run_point(kind, latency, hosts=4):
    """Return the comparison of one plan's prediction with its run."""
    pipeline = {"pipeline": hosts, "batch.micro": 32, "batch.global": 256}
    keys = {
        "ring": {"algorithm": "ring"},
        "tree": {"algorithm": "double-binary-tree"},
        "pipeline": pipeline | {"model.widths": [256] * (2 * hosts + 1)},
        "diloco": {"scheme": "diloco", "period": 2},
    }[kind]
    size = {"nodes": hosts, "batch.global": hosts, "sites.latency": f"{latency} s"}
    plan = Plan.from_mapping({}, JOB | size | keys)
    steps = 3 * plan.synchronization.cycle_steps
    result = validate(plan, network="emulated", compute="timed", steps=steps)
    return result.details.comparisons[0]


def main(hosts=4):
    """Print each point, the latencies that a step of each plan waits for, and the errors."""
    errors = []
    for kind in KINDS:
        runs = [run_point(kind, latency, hosts) for latency in LATENCIES]
        times = [(run.predicted.step_time_s, run.measured.step_time_s) for run in runs]
        for latency, (predicted, measured) in zip(LATENCIES, times, strict=True):
            errors.append(predicted / measured - 1)
            print(f"{kind} at {latency} s: {predicted:.3f} s, {measured:.3f} s, {errors[-1]:+.1%}")  # noqa: T201
        span = LATENCIES[-1] - LATENCIES[0]
        counts = ((far - near) / span for near, far in zip(times[0], times[-1], strict=True))
        print("latencies per step: {:.1f} predicted, {:.1f} measured".format(*counts))  # noqa: T201
    print(f"median error {median(map(abs, errors)):.1%}, largest {max(errors, key=abs):+.1%}")  # noqa: T201


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
