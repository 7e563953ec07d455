"""Sites with one planted cause of slow steps, whose runs have noise, and their diagnoses.

Each site has another job. Its run is diagnosed, and then again together with the suggested run.
Where `sites.py` can, a cause is planted in the hardware, and not in the plan keys that the
diagnosis solves for. The runs come from the model itself, so they test the diagnosis and not the
model.
"""

import random
from math import exp

from rehearsal import PlanError, simulate
from rehearsal.calibration.from_training.diagnosis import diagnose_runs
from rehearsal.calibration.from_training.measured_times import MeasuredTimes
from rehearsal.calibration.from_training.measurement import TrainingMeasurement, make_measured_plan
from rehearsal.simulator.prediction.resolve import automatic_values, resolve_plan
from tests.twins.jobs import FEATURES, TWO_SITES, draw_job, load
from tests.twins.sites import REPORTED_AS, Site

NOISE = 0.03  # the standard deviation of a run's log time
MIN_SHOWN_SHARE = 0.95
MIN_ISOLATED_SHARE = 0.8
SIZES = {
    "network": (2.0, 30.0),
    "tcp_fallback": (1.0, 1.0),
    "input_stalls": (1.2, 3.0),
    "slow_node": (1.2, 2.5),
    "compute": (1.2, 2.5),
    "gemm": (1.3, 2.5),
    "attention": (1.5, 3.5),
    "elementwise": (1.5, 3.5),
    "host": (2.0, 6.0),
    "cpu_optimizer": (1.5, 4.0),
    "pcie": (1.6, 4.0),
    "nvlink": (2.0, 5.0),
    "wan": (1.3, 4.0),
    "recompute": (1.0, 1.0),
    "no_nvlink": (1.0, 1.0),
}
"""By cause: how many times slower its component is."""

_MIN_SLOWDOWN = 1.2  # of the first run, for which its user asks why it is slow
_ON_SEVERAL_NODES = ("network", "tcp_fallback", "slow_node", "wan")


def list_planted_keys(site, first_plan):
    """Return the plan keys of a cause that is not planted in the hardware."""
    samples_per_s = first_plan.batch.global_ / simulate(first_plan).step_time_s
    return {
        "input_stalls": {
            "cluster.read_rate": samples_per_s / first_plan.cluster.nodes / site.slowdown
        },
        "slow_node": {"cluster.stragglers": [{"nodes": [0], "slowdown": site.slowdown}]},
        "tcp_fallback": {"cluster.network.link": "ethernet-100", "nics_per_node": 1},
        "compute": {"cluster.slowdowns.compute": site.slowdown},
        "recompute": {"parallelism.recompute": "full"},
        "no_nvlink": {"cluster.fabric": "pcie-4-x16"},
    }.get(site.cause)


def run_on_site(site, keys, plan):
    """Return the true step time of a plan."""
    if keys is None:
        return site.run(plan).step_time_s
    return simulate(plan.replace(automatic_values(resolve_plan(plan)) | keys)).step_time_s


def generate_planted_site(seed):
    """Return a site, the keys of its cause, and a job that the cause slows."""
    rng = random.Random(f"planted {seed}")
    cause = list(SIZES)[seed % len(SIZES)]
    while True:
        site = Site(cause, round(rng.uniform(*SIZES[cause]), 2))
        device = rng.choice(["h100", "a100"] if "nvlink" in cause else ["h100", "a100", "l40s"])
        needs_offload = cause == "cpu_optimizer" or (cause == "pcie" and device != "l40s")
        feature = "offload" if needs_offload else rng.choice(FEATURES)
        nodes = rng.choice([2, 4] if cause in _ON_SEVERAL_NODES else [1, 2, 4])
        job = draw_job(rng, device, feature, nodes) | (TWO_SITES if cause == "wan" else {})
        plan = load(job)
        keys = list_planted_keys(site, plan)
        try:
            slowdown = run_on_site(site, keys, plan) / simulate(plan).step_time_s
        except PlanError:  # such as recomputation of a captured model
            continue
        if slowdown >= _MIN_SLOWDOWN:
            return site, keys, plan


def diagnose_planted_site(seed):
    """Return the causes that are shown after the first run of a site, and after the next."""
    site, keys, plan = generate_planted_site(seed)
    rng = random.Random(f"planted noise {seed}")
    runs = []

    def add_run(job):
        time = run_on_site(site, keys, job) * exp(rng.gauss(0, NOISE))
        measurement = TrainingMeasurement(step_time=time)
        runs.append(MeasuredTimes(make_measured_plan(resolve_plan(job), measurement)))
        return diagnose_runs(runs, None, [run.record.network for run in runs if run.record.network])

    first = add_run(plan)
    second = add_run(first.next_run.plan) if first.next_run else first
    return {
        "seed": seed,
        "cause": REPORTED_AS.get(site.cause, site.cause),
        "slowdown": round(float(runs[0].measured[0] / runs[0].predict()[0]), 2),
        "first": [each.cause for each in first.explanations],
        "run": first.next_run and first.next_run.changes,
        "second": [each.cause for each in second.explanations if each.fits],
    }


def is_isolated(record):
    """Return whether the true cause remains after the next run, with at most one other."""
    return record["cause"] in record["second"] and len(record["second"]) <= 2


def summarize_planted_sites(records):
    """Return a report with one line per miss, and whether the targets are met."""
    num_shown = sum(record["cause"] in record["first"] for record in records)
    num_kept = sum(record["cause"] in record["second"] for record in records)
    num_isolated = sum(map(is_isolated, records))
    num_first = sum(record["second"][:1] == [record["cause"]] for record in records)
    total = (
        f"of {len(records)} sites, the true cause is shown in {num_shown}; after the suggested run"
        f" in {num_kept}, first in {num_first}, and with at most one other in {num_isolated}"
    )
    misses = [str(record) for record in records if not is_isolated(record)]
    is_met = min(num_shown, num_kept) >= MIN_SHOWN_SHARE * len(records)
    is_met &= num_isolated >= MIN_ISOLATED_SHARE * len(records)
    return "\n".join([*misses, total]), is_met
