"""Loss curves of real runs beside those of the simulator, for every scheme.

    python -m rehearsal.calibration.studies curves --seeds 10

Three workers learn handwritten digits: the same network, first parameters and samples
on both sides, so that only time and the order of what happens can differ. Steps are
waited for, with real gradients within; messages cross an emulated network. A step takes
two seconds, as a machine that is busy with other work delays every message by some
hundredths of one. The loss that is waited for is the one that the simulator has after
three fifths of its run; between points, curves are straight.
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

from rehearsal.calibration.modules import build, loss
from rehearsal.calibration.modules.problem import ModuleProblem
from rehearsal.calibration.studies import results
from rehearsal.calibration.studies.real_curves import Point, real_curve
from rehearsal.calibration.torch_engine.apart.plans import as_processes
from rehearsal.calibration.torch_engine.processes.world import World
from rehearsal.calibration.torch_engine.running import Options, as_run, world_of
from rehearsal.simulator.analyses.learning.batches import Batches
from rehearsal.simulator.analyses.learning.curve import Curve
from rehearsal.simulator.analyses.learning.learn import recorded
from rehearsal.simulator.analyses.learning.problems.digits import read_digits
from rehearsal.simulator.analyses.learning.replay import replay
from rehearsal.simulator.analyses.learning.schemes.table import ALGORITHMS
from rehearsal.simulator.analyses.learning.task import Hyperparameters, Task
from rehearsal.simulator.planning.plan import Plan
from rehearsal.topologies.units import Count, Ratio, Seconds

NAME = "loss-curves"
_WORKERS, _BATCH = 3, 48
_STEPS = 10  # of each worker
_RATE = 0.05  # as `make_optimizer` has it
_WAITED_FOR: Ratio = 0.6  # of a run
_AT_ONCE = 4  # runs; more of them delay each other's messages
_SERVER = {"servers": 1}
SCHEMES: Mapping[str, Mapping[str, Any]] = {
    "all-reduce": {"overlap": False},
    "parameter-server": {"overlap": False, **_SERVER},
    "asynchronous": _SERVER,
    "downpour": {"n_push": 2, "n_fetch": 2, **_SERVER},
    "sandblaster": {"portions": 3, "backup_portions": 0, **_SERVER},
    "stale-synchronous": {"bound": 2, **_SERVER},
    "backup-workers": {"backups": 1, **_SERVER},
    "elastic-averaging": {"period": 2, **_SERVER},
    "local-sgd": {"period": 2},
    "diloco": {"period": 2},
    "asynchronous-diloco": {"period": 2, **_SERVER},
    "gossip": {},
    "hogwild": {},
    "project-adam": {
        "copies": 1,
        "dedicated_servers": True,
        "server_device": "xeon-e5-2670",
        **_SERVER,
    },
}


class Run(NamedTuple):
    """A scheme's run with one seed.

    Fields:
        scheme: its name.
        seed: of parameters, samples and noise.
        loss: that is waited for [1].
        simulated, real: when it was reached first; infinite where it never was [s].
        load: of the machine when the run began, as `uptime` shows it [1].
    """

    scheme: str
    seed: int
    loss: float
    simulated: Seconds
    real: Seconds
    load: float

    @property
    def error(self) -> float:
        """Relative error of the simulated time [1]."""
        return self.simulated / self.real - 1


def plan_of(scheme: str, step: str = "2 s") -> Plan:
    """Plan of a scheme.

    Args:
        scheme: its name.
        step: time of a worker's step, with its unit.
    """
    cluster = {
        "device": "gtx-580",
        "profile": "gloo-emulated",
        "nodes": _WORKERS,
        "network": {"link": "ethernet-1", "bandwidth": "10 Mbit/s", "multipath": "one"},
    }
    if scheme == "hogwild":
        cluster = {"device": "xeon-x5670", "cores": _WORKERS}
    return as_run(
        Plan.from_mapping(
            {
                "model": {"family": "mlp", "widths": [65, 512, 10]},
                "batch": {"global": _BATCH, "micro": _BATCH // _WORKERS},
                "training": {"precision": "fp32", "optimizer": "sgd"},
                "synchronization": {"scheme": scheme, **SCHEMES[scheme]},
                "device_step": {"time": step},
                "cluster": {"jitter": 0.1, **cluster},
            }
        )
    )


def problem_of(plan: Plan, seed: int) -> ModuleProblem:
    """A plan's network, with the first parameters of a real run."""
    model, (images, digits) = plan.build_model(), read_digits()
    return ModuleProblem(
        build(model, seed=seed),
        torch.from_numpy(images).float(),
        torch.from_numpy(digits),
        loss=loss(model),
        rate=_RATE,
        target=0.0,
    )


def compared(plan: Plan, seed: int, world: World, steps: Count = _STEPS) -> Run:
    """Times to a loss on both sides.

    Args:
        plan: of a scheme.
        seed: of parameters, samples and noise.
        world: that runs it.
        steps: of each worker [1].
    """
    load, problem = getloadavg()[0], problem_of(plan, seed)
    curve, batches = simulated(plan, problem, seed, steps)
    goal = curve.loss_at(_WAITED_FOR * curve.points[-1].time)
    real = real_curve(as_processes(plan), problem, batches, seed, steps, world)
    scheme = plan.synchronization.scheme
    points = [Point(point.time, point.loss) for point in curve.points]
    found = (goal, reached(points, goal), reached(real, goal), load)
    return Run(scheme, seed, *(round(number, 4) for number in found))


def simulated(plan: Plan, problem: ModuleProblem, seed: int, steps: Count) -> tuple[Curve, Batches]:
    """What the simulator has of a run, and the samples of it."""
    setting = recorded(plan, int(steps), seed)
    assert setting.history is not None, "it was asked for"
    batches = Batches(problem.samples, _BATCH, setting.steps_per_batch, seed)
    task = Task(setting, problem, batches, _RATE, Hyperparameters())
    algorithm = ALGORITHMS[plan.synchronization.scheme](task)
    return replay(setting.history, algorithm, task), batches


def reached(points: Sequence[Point], goal: float) -> Seconds:
    """When a curve is as low as a loss first; infinity if it never is [s].

    >>> reached([Point(0.0, 3.0), Point(2.0, 1.0)], 1.5)
    1.5
    """
    for before, after in pairwise(points):
        if after.loss <= goal:
            part = (before.loss - goal) / (before.loss - after.loss)
            return before.time + part * (after.time - before.time)
    return inf


def measure(seeds: Count, done: Sequence[Run], keep: Callable[[Run], None]) -> None:
    """Run every scheme with every seed that is not done, a few schemes at once.

    Args:
        seeds: of each scheme [1].
        done: runs that are there already.
        keep: told each run when it is over.

    Raises:
        RankError: a run failed; other schemes have run to their end then.
    """
    torch.set_num_threads(1)
    there = {(run.scheme, run.seed) for run in done}

    def work(scheme: str) -> None:
        left = [seed for seed in range(int(seeds)) if (scheme, seed) not in there]
        plan = plan_of(scheme)
        if left:
            with world_of(as_processes(plan), options_of(scheme)) as world:
                for seed in left:
                    keep(compared(plan, seed, world))

    with ThreadPoolExecutor(_AT_ONCE) as pool:
        list(pool.map(work, SCHEMES))


def options_of(scheme: str) -> Options:
    """Where a scheme runs: threads need no network."""
    return Options(network="host" if scheme == "hogwild" else "emulated")


def median_errors(runs: Iterable[Run]) -> dict[str, Ratio]:
    """Median error of each scheme, without its sign [1]."""
    by_scheme = groupby(sorted(runs), key=lambda run: run.scheme)
    return {scheme: round(median(abs(run.error) for run in some), 4) for scheme, some in by_scheme}


def report(runs: Sequence[Run], seeds: Count) -> list[str]:
    """Lines of a file."""
    title = "Simulated and measured time to a target loss, for each synchronization scheme."
    lines = results.head(title, f"curves --seeds {seeds}")
    lines += ["", "[median_error]", *results.keys(median_errors(runs))]
    return [*lines, *results.rows(run._asdict() for run in sorted(runs))]


def recorded_runs(path: Path) -> list[Run]:
    """Runs of a file that `report` wrote; none if there is no file."""
    return [Run(**row) for row in results.read_rows(path)] if path.exists() else []
