"""Generated sites whose two small runs have noise, and what calibration makes of 64 nodes.

Half of the sites have the network that the plan states. The others reach only a part of its rate.
The job accumulates 1 to 16 micro-batches, so its runs hide the network to any degree. In weak
scaling it keeps its batch per GPU. In strong scaling the two runs and the large job share one
global batch, which leaves the large job one sample per GPU.

The runs come from the model itself, so they show what noise does to a fit, and not that the model
is right.
"""

import random
from math import exp
from pathlib import Path
from tempfile import TemporaryDirectory

from rehearsal import calibrate, simulate
from rehearsal.topologies import catalogue
from tests.twins.measured_sites import LARGE_JOB, generate_site, write_true_profile

NOISE = 0.03  # the standard deviation of a run's log time
MAX_ERROR = 0.15
MIN_CLOSE_SHARE = 50 / 60
MIN_INSIDE_SHARE = 51 / 60
SCALINGS = ("weak", "strong")
_HEALTHY_SHARE = 0.5
_SLOW_RATES = (0.3, 1.0)  # of the line rate


def generate_noisy_site(seed):
    """Return a site, and what the user's plan states of its network."""
    rng = random.Random(f"noisy site {seed}")
    site = generate_site(seed)
    stated = {key: site.network[key] for key in ("link", "nics_per_node")}
    network = dict(stated)
    if rng.random() > _HEALTHY_SHARE:
        rate = rng.uniform(*_SLOW_RATES) * catalogue.get_link(stated["link"]).bandwidth
        network["bandwidth"] = f"{rate / 1e9:.3g} GB/s"
    job = site.job | {"accumulation": rng.choice([1, 2, 4, 8, 16])}
    return site._replace(network=network, job=job), stated


def build_plan(site, scaling, nodes, network, profile=None):
    plan = site.plan(nodes, network, profile)
    if scaling == "weak":
        return plan
    return plan.replace({"batch.micro": 1, "batch.global": LARGE_JOB * site.gpus_per_node})


def score_noisy_site(seed):
    """Return the error on 64 nodes in each kind of scaling, and whether the interval holds."""
    site, stated = generate_noisy_site(seed)
    rng = random.Random(f"noise {seed}")
    record = {"seed": seed, "site": site}
    with TemporaryDirectory() as folder:
        truth = write_true_profile(site, folder)
        profile = Path(folder, "site.toml")
        for scaling in SCALINGS:
            runs = []
            for nodes in (1, 2):
                time = simulate(build_plan(site, scaling, nodes, site.network, truth)).step_time_s
                measured = time * exp(rng.gauss(0, NOISE))
                runs.append((build_plan(site, scaling, nodes, stated), measured))
            calibrate(runs, target=runs[0][0]).save(profile)
            true_result = simulate(build_plan(site, scaling, LARGE_JOB, site.network, truth))
            true_time = true_result.step_time_s
            result = simulate(build_plan(site, scaling, LARGE_JOB, stated, profile))
            low, high = result.interval_s
            usual = simulate(build_plan(site, scaling, LARGE_JOB, stated)).step_time_s
            rescaled = usual * measured / simulate(runs[-1][0]).step_time_s
            record[scaling] = {
                "error": round(result.step_time_s / true_time - 1, 3),
                "rescaled_error": round(rescaled / true_time - 1, 3),
                "is_inside": low <= true_time <= high,
                "width": round(high / low, 2),
            }
    return record


def summarize_noisy_sites(records):
    """Return a report with one line per miss, and whether the targets are met."""
    lines = []
    totals = []
    is_met = True
    for scaling in SCALINGS:
        outcomes = [record[scaling] for record in records]
        for record, outcome in zip(records, outcomes, strict=True):
            if abs(outcome["error"]) > MAX_ERROR or not outcome["is_inside"]:
                lines.append(f"{scaling} {record['seed']}: {outcome} {record['site']}")
        num_close = sum(abs(outcome["error"]) <= MAX_ERROR for outcome in outcomes)
        num_rescaled = sum(abs(outcome["rescaled_error"]) <= MAX_ERROR for outcome in outcomes)
        num_inside = sum(outcome["is_inside"] for outcome in outcomes)
        width = sorted(outcome["width"] for outcome in outcomes)[len(outcomes) // 2]
        totals.append(
            f"{scaling} scaling, of {len(records)} sites: {num_close} within {MAX_ERROR:.0%},"
            f" {num_inside} inside the interval, whose median high / low is {width};"
            f" {num_rescaled} within {MAX_ERROR:.0%} by plain rescaling"
        )
        is_met &= num_close >= MIN_CLOSE_SHARE * len(records)
        is_met &= num_inside >= MIN_INSIDE_SHARE * len(records)
    return "\n".join([*lines, *totals]), is_met
