"""Compare real and simulated loss curves for every synchronization scheme.

    python -m tools.studies curves --seeds 10

Three workers train on handwritten digits. Model, initial parameters and samples are the same on
both sides, so only timing and event order can differ. Workers compute real gradients, sleep for the
rest of the step, and communicate over an emulated network. A step takes two seconds, because a busy
machine delays each message by tens of milliseconds. The target loss is the simulated loss at 60 %
of the run, and curves are interpolated linearly.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import groupby, pairwise
from math import inf
from os import getloadavg
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import torch

from rehearsal.calibration.backend.async_training.worker_plans import threads_as_processes
from rehearsal.calibration.backend.execution_options import ExecutionOptions
from rehearsal.calibration.backend.models import build_module, get_loss_function
from rehearsal.calibration.backend.models.problem import ModuleProblem
from rehearsal.calibration.backend.plan_support.plan_key_support import apply_backend_overrides
from rehearsal.calibration.backend.processes.local_world import LocalWorld
from rehearsal.calibration.backend.processes.plan_ranks import start_world
from rehearsal.simulator.analyses.learning.batch_sampler import BatchSampler
from rehearsal.simulator.analyses.learning.learn import record_history
from rehearsal.simulator.analyses.learning.loss_curve import LossCurve
from rehearsal.simulator.analyses.learning.problems.digits_mlp import read_digits
from rehearsal.simulator.analyses.learning.replay import replay
from rehearsal.simulator.analyses.learning.schemes.registry import ALGORITHMS
from rehearsal.simulator.analyses.learning.training_task import Hyperparameters, TrainingTask
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.units import Count, Ratio, Seconds
from tools.studies import results_file
from tools.studies.real_loss_curves import LossPoint, measure_real_curve

NAME = "loss-curves"
_NUM_WORKERS = 3
_GLOBAL_BATCH_SIZE = 48
_STEPS_PER_WORKER = 10
_LEARNING_RATE = 0.05  # the same as in real runs
_TARGET_LOSS_POSITION: Ratio = 0.6  # as a fraction of the run
_MAX_CONCURRENT_RUNS = 4  # more would delay each other's messages
_ONE_SERVER = {"servers": 1}
SCHEMES: Mapping[str, Mapping[str, Any]] = {
    "all-reduce": {"overlap": False},
    "parameter-server": {"overlap": False, **_ONE_SERVER},
    "asynchronous": _ONE_SERVER,
    "downpour": {"n_push": 2, "n_fetch": 2, **_ONE_SERVER},
    "sandblaster": {"portions": 3, "backup_portions": 0, **_ONE_SERVER},
    "stale-synchronous": {"bound": 2, **_ONE_SERVER},
    "backup-workers": {"backups": 1, **_ONE_SERVER},
    "elastic-averaging": {"period": 2, **_ONE_SERVER},
    "local-sgd": {"period": 2},
    "diloco": {"period": 2},
    "asynchronous-diloco": {"period": 2, **_ONE_SERVER},
    "gossip": {},
    "hogwild": {},
    "project-adam": {
        "copies": 1,
        "dedicated_servers": True,
        "server_device": "xeon-e5-2670",
        **_ONE_SERVER,
    },
}


class TimeToLoss(NamedTuple):
    """The time to a target loss of one scheme and seed.

    Fields:
        loss: The target.
        simulated, real: When it was first reached, or infinity [s].
        load: The machine's load average at the start.
    """

    scheme: str
    seed: int
    loss: float
    simulated: Seconds
    real: Seconds
    load: float

    @property
    def error(self) -> float:
        """The relative error of the simulated time to reach the target loss."""
        return self.simulated / self.real - 1


def build_scheme_plan(scheme: str, step_time: str = "2 s") -> Plan:
    """Build the three-worker MLP plan for a synchronization scheme; `step_time` has a unit."""
    cluster = {
        "device": "gtx-580",
        "profile": "gloo-emulated",
        "nodes": _NUM_WORKERS,
        "network": {"link": "ethernet-1", "bandwidth": "10 Mbit/s", "multipath": "one"},
    }
    if scheme == "hogwild":
        cluster = {"device": "xeon-x5670", "cores": _NUM_WORKERS}
    return apply_backend_overrides(
        Plan.from_mapping(
            {
                "model": {"family": "mlp", "widths": [65, 512, 10]},
                "batch": {
                    "global": _GLOBAL_BATCH_SIZE,
                    "micro": _GLOBAL_BATCH_SIZE // _NUM_WORKERS,
                },
                "training": {"precision": "fp32", "optimizer": "sgd"},
                "synchronization": {"scheme": scheme, **SCHEMES[scheme]},
                "device_step": {"time": step_time},
                "cluster": {"jitter": 0.1, **cluster},
            }
        )
    )


def build_problem(plan: Plan, seed: int) -> ModuleProblem:
    """Build the digit classification problem, with the same initial weights as a real run."""
    model = plan.build_model()
    images, labels = read_digits()
    return ModuleProblem(
        build_module(model, seed=seed),
        torch.from_numpy(images).float(),
        torch.from_numpy(labels),
        loss=get_loss_function(model),
        rate=_LEARNING_RATE,
        target=0.0,
    )


def compare_curves(
    plan: Plan, seed: int, world: LocalWorld, num_steps: Count = _STEPS_PER_WORKER
) -> TimeToLoss:
    """Measure the time to the target loss in simulation and in a real run."""
    load = getloadavg()[0]
    problem = build_problem(plan, seed)
    curve, batches = simulate_curve(plan, problem, seed, num_steps)
    target_time = _TARGET_LOSS_POSITION * curve.points[-1].time
    target_loss = next(point.loss for point in reversed(curve.points) if point.time <= target_time)
    real_points = measure_real_curve(
        threads_as_processes(resolve_plan(plan)), problem, batches, seed, num_steps, world
    )
    scheme = plan.synchronization.scheme
    simulated_points = [LossPoint(point.time, point.loss) for point in curve.points]
    values = (
        target_loss,
        time_to_loss(simulated_points, target_loss),
        time_to_loss(real_points, target_loss),
        load,
    )
    return TimeToLoss(scheme, seed, *(round(value, 4) for value in values))


def simulate_curve(
    plan: Plan, problem: ModuleProblem, seed: int, num_steps: Count
) -> tuple[LossCurve, BatchSampler]:
    """Return the simulated loss curve and the batches that it used."""
    recording = record_history(plan, int(num_steps), seed)
    assert recording.history is not None, "`record_history` always keeps the history"
    batches = BatchSampler(problem.samples, _GLOBAL_BATCH_SIZE, recording.steps_per_batch, seed)
    task = TrainingTask(recording, problem, batches, _LEARNING_RATE, Hyperparameters())
    algorithm = ALGORITHMS[plan.synchronization.scheme](task)
    return replay(recording.history, algorithm, task), batches


def time_to_loss(points: Sequence[LossPoint], target_loss: float) -> Seconds:
    """Return when a curve first reaches `target_loss`, or infinity [s].

    >>> time_to_loss([LossPoint(0.0, 3.0), LossPoint(2.0, 1.0)], 1.5)
    1.5
    """
    for before, after in pairwise(points):
        if after.loss <= target_loss:
            fraction = (before.loss - target_loss) / (before.loss - after.loss)
            return before.time + fraction * (after.time - before.time)
    return inf


def run_all_schemes(
    num_seeds: Count, finished_runs: Sequence[TimeToLoss], on_result: Callable[[TimeToLoss], None]
) -> None:
    """Compare loss curves for each synchronization scheme and seed that is not finished.

    Raises:
        RankError: A run failed. The other schemes finish first.
    """
    torch.set_num_threads(1)
    finished_keys = {(run.scheme, run.seed) for run in finished_runs}

    def run_scheme(scheme: str) -> None:
        remaining_seeds = [
            seed for seed in range(int(num_seeds)) if (scheme, seed) not in finished_keys
        ]
        plan = build_scheme_plan(scheme)
        if remaining_seeds:
            with start_world(
                threads_as_processes(resolve_plan(plan)), execution_options(scheme)
            ) as world:
                for seed in remaining_seeds:
                    on_result(compare_curves(plan, seed, world))

    with ThreadPoolExecutor(_MAX_CONCURRENT_RUNS) as pool:
        list(pool.map(run_scheme, SCHEMES))


def execution_options(scheme: str) -> ExecutionOptions:
    """Return a scheme's run options. Hogwild threads need no network."""
    return ExecutionOptions(network="host" if scheme == "hogwild" else "emulated")


def median_errors(runs: Iterable[TimeToLoss]) -> dict[str, Ratio]:
    """Return the median absolute time-to-loss error of each synchronization scheme."""
    by_scheme = groupby(sorted(runs), key=lambda run: run.scheme)
    return {
        scheme: round(median(abs(run.error) for run in scheme_runs), 4)
        for scheme, scheme_runs in by_scheme
    }


def format_report(runs: Sequence[TimeToLoss], num_seeds: Count) -> list[str]:
    """Format the simulated and measured times to the target loss as lines of TOML."""
    title = "Simulated and measured time to a target loss, for each synchronization scheme."
    lines = results_file.format_header(title, f"curves --seeds {num_seeds}")
    lines += ["", "[median_error]", *results_file.format_keys(median_errors(runs))]
    return [*lines, *results_file.format_rows(run._asdict() for run in sorted(runs))]


def load_runs(path: Path) -> list[TimeToLoss]:
    """Load the runs of a results file, or none if it does not exist."""
    return [TimeToLoss(**row) for row in results_file.read(path)["row"]] if path.exists() else []
