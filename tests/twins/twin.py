"""One twin experiment: measure a simulated site, calibrate, and predict its other jobs."""

import random
import time
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from rehearsal import PlanError, calibrate, simulate
from rehearsal.calibration.nccl_tests.links import fit_log
from rehearsal.simulator.prediction.resolve import automatic_values
from rehearsal.simulator.prediction.results.prediction import get_resolved_plan
from tests.twins.jobs import FEATURES, TWO_SITES, draw_job, draw_other_jobs, load
from tests.twins.measurements import measure, write_nccl_tests
from tests.twins.sites import FAULTS, SLOWDOWN_RANGES, Site

MODES = {
    "own": tuple(SLOWDOWN_RANGES),  # on the first run's own prediction
    "given": tuple(SLOWDOWN_RANGES),  # on the twin's one to three runs
    "suggested": tuple(SLOWDOWN_RANGES),  # on its first run, and three that calibration suggests
    "trace": tuple(SLOWDOWN_RANGES),  # on profiler traces of the given runs
    "nccl-tests": ("none", "nvlink", "network"),
    "machine": ("none", "gemm", "attention", "elementwise"),
}
"""The ways to calibrate, each with the causes that it can see. In every second twin of a cause, the
first run is added to the last two, and must not count the cause again."""

_CAUSES = tuple(SLOWDOWN_RANGES)
_NUM_SUGGESTED = 3
_MIN_EFFECT = 1.08  # of the cause on the first run
_MAX_DRAWS = 12


@dataclass(frozen=True)
class Twin:
    """A site, the jobs that are measured on it, and the jobs that are predicted.

    Fields:
        form: How the measurements are passed to calibration.
        is_fault_lasting: Whether a fault also strikes the runs after the first.
    """

    seed: int
    site: Site
    feature: str
    form: str
    is_fault_lasting: bool
    runs: list
    others: dict


def generate_twin(seed):
    """Return the twin of a seed. Consecutive seeds go through the causes in turn."""
    rng, cause = random.Random(seed), _CAUSES[seed % len(_CAUSES)]
    site = Site(cause, round(rng.uniform(*SLOWDOWN_RANGES[cause]), 2))
    device = rng.choice(["h100", "a100"] + ["l40s"] * (cause != "nvlink"))
    needs_offload = cause == "cpu_optimizer" or (cause == "pcie" and device != "l40s")
    feature = "offload" if needs_offload else rng.choice(FEATURES)
    sizes = [2, 4] if cause in {"network", "tcp_fallback", "slow_node", "wan"} else [1, 1, 2]
    runs = [_draw_affected_job(rng, site, device, feature, sizes)]
    runs += [
        draw_job(rng, device, rng.choice([feature, "plain"]), rng.choice([1, 2]))
        for _ in range(rng.randrange(3))
    ]
    forms = ["time", "time", "megatron-log", "torchtitan-log", "trainer-log"]
    if feature not in {"offload", "capture"}:  # `simulate run` does not offload
        forms.append("run-json")
    others, form = draw_other_jobs(rng, runs[0], feature), rng.choice(forms)
    is_fault_lasting = rng.random() < 0.5
    # Rehearsal's own trace shows neither the other nodes nor the data loader.
    if form == "time" and cause not in {"slow_node", "input_stalls"} and rng.random() < 0.3:
        form = "simulated-trace"
    return Twin(seed, site, feature, form, is_fault_lasting, runs, others)


def _draw_affected_job(rng, site, device, feature, sizes):
    """Return a job that the cause slows noticeably, or else the one that it slows most."""
    effects = []
    for _ in range(_MAX_DRAWS):
        job = draw_job(rng, device, feature, rng.choice(sizes))
        if site.cause == "wan":
            job |= TWO_SITES
        plan = load(job)
        effect = site.run(plan, has_fault=True).step_time_s / simulate(plan).step_time_s
        if effect > _MIN_EFFECT or site.cause == "none":
            return job
        effects.append((effect, job))
    return max(effects, key=lambda pair: pair[0])[1]


def run_twin(seed, modes=MODES):
    """Return a JSON-serializable record of a twin's predictions in each mode."""
    start_time, twin = time.process_time(), generate_twin(seed)
    record = {
        "seed": seed,
        "cause": twin.site.cause,
        "slowdown": twin.site.slowdown,
        "device": twin.runs[0]["cluster.device"],
        "feature": twin.feature,
        "form": twin.form,
        "is_fault_lasting": twin.is_fault_lasting and twin.site.cause in FAULTS,
    }
    for mode in modes:
        if twin.site.cause not in MODES[mode]:
            record[mode] = {}
            continue
        with TemporaryDirectory() as folder:
            try:
                record[mode] = _run_mode(twin, mode, Path(folder))
            except PlanError as error:
                record[mode] = {"refused": str(error)}
    return record | {"cpu_s": round(time.process_time() - start_time, 2)}


def calibrate_twin(twin, mode, folder):
    """Measure a twin and calibrate.

    Return the keys with which plans use the result, and the calibration on runs if there is one.
    """
    rng, runs = random.Random(f"noise {twin.seed}"), []
    keys = _run_benchmark(twin, mode, rng, folder)
    if keys and twin.seed // len(_CAUSES) % 2 == 0:
        return keys, None
    target = load(next(iter(twin.others.values())) | keys)

    def add_run(plan):
        has_fault = not runs or twin.is_fault_lasting
        form, path = "profiler-trace" if mode == "trace" else twin.form, folder / f"run-{len(runs)}"
        measurement = measure(twin.site, plan, form, rng, path, has_fault=has_fault)
        runs.append((plan.replace(keys) if keys else plan, measurement))

    if mode == "own":
        plan = load(twin.runs[0])
        runs.append((plan, simulate(plan).step_time_s))
    else:
        for job in twin.runs if mode in {"given", "trace"} else twin.runs[:1]:
            add_run(load(job))
    calibration = calibrate(runs, target=target)
    for _ in range(_NUM_SUGGESTED if mode == "suggested" else 0):
        if calibration.next_run is None or calibration.next_run.is_one_rank:
            break
        add_run(calibration.next_run.plan)
        calibration = calibrate(runs, target=target)
    calibration.save(folder / "site.toml")
    return keys | {"cluster.profile": str(folder / "site.toml")}, calibration


def _run_benchmark(twin, mode, rng, folder):
    """Fit a profile to the mode's benchmark, if it has one; return the keys that select it."""
    cluster = {key: value for key, value in twin.runs[0].items() if key.startswith("cluster.")}
    if mode == "nccl-tests":
        link = cluster.get("cluster.network.link")
        logs = write_nccl_tests(twin.site, cluster, rng, folder)
        fit_log(logs, folder / "links.toml", [f"cluster.network.link={link}"] * bool(link))
        return {"cluster.profile": str(folder / "links.toml")}
    if mode == "machine":
        from tests.twins.machine import benchmark_machine, save_machine  # noqa: PLC0415 - torch

        machine = benchmark_machine(twin.site, cluster["cluster.device"], rng)
        return {"cluster.device": str(save_machine(machine, folder))}
    return {}


def _run_mode(twin, mode, folder):
    keys, calibration = calibrate_twin(twin, mode, folder)
    site = Site("none", 1.0) if mode == "own" else twin.site
    jobs = twin.others | ({"measured": twin.runs[0]} if mode == "own" else {})
    num_runs = len(calibration.runs) if calibration else 0
    # Several runs describe the site as it is. The waits that a trace shows are never fitted.
    is_traced = mode == "trace" or "trace" in twin.form
    is_hidden = site.cause == "tcp_fallback" or not is_traced
    has_fault = twin.is_fault_lasting and num_runs > 1 and is_hidden
    return {
        "runs": num_runs,
        "first_cause": calibration and next((e.cause for e in calibration.explanations), "none"),
        "jobs": {name: _predict_job(site, job, keys, has_fault) for name, job in jobs.items()},
    }


def _predict_job(site, job, keys, has_fault):
    """Return a job's relative errors before and after calibration, and its interval."""
    plan = load(job)
    before, after = simulate(plan), simulate(plan.replace(keys))
    # Calibration may change the automatic defaults; the truth is that of the job that is predicted.
    chosen = get_resolved_plan(after)
    true_before = true_after = site.run(plan, has_fault=has_fault).step_time_s
    if "batch.micro" not in job:
        true_after = site.run(
            plan.replace(automatic_values(chosen)), has_fault=has_fault
        ).step_time_s
    return {
        "before": round(before.step_time_s / true_before - 1, 4),
        "after": round(after.step_time_s / true_after - 1, 4),
        "interval": [round(bound / true_after - 1, 4) for bound in after.interval_s],
    }
