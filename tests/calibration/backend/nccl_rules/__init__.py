"""Check on CPUs with Gloo that a plan would run on CUDA and NCCL without errors or hangs.

Assert that `check_nccl_rules(plan).violations` is empty, or check plan files with `python -m
tests.calibration.backend.nccl_rules PLAN.toml...`.

The plan runs through `simulate run`'s own code on the device `cpu:0`, which computes on the CPU and
stands for the GPU. `tensor_placement` tracks which tensors would be in GPU memory,
`communication_log` logs what each rank communicates, and `log_replay` checks the logs of all ranks.

The check sees no CUDA streams, kernels, allocator or times.
"""

from contextlib import ExitStack, contextmanager
from functools import partial
from typing import NamedTuple
from unittest import mock

from rehearsal.calibration.backend import runner
from rehearsal.calibration.backend.parameter_servers.process_layout import num_processes
from rehearsal.calibration.backend.processes import plan_ranks
from rehearsal.calibration.backend.validating.validation import ExecutionComparison, predict_and_run
from tests.calibration.backend.nccl_rules.communication_log import log_messages
from tests.calibration.backend.nccl_rules.log_replay import find_violations
from tests.calibration.backend.nccl_rules.tensor_placement import GPU, track_placement


class RuleCheckResult(NamedTuple):
    """A run's NCCL rule violations, its comparison with the prediction and its rank logs."""

    violations: list[str]
    comparison: ExecutionComparison
    logs: list[list]


def check_nccl_rules(plan, *, worlds=None, inject_bug=ExitStack, backend="nccl", **options):
    """Run a small training plan on CPUs, and report calls that would fail on CUDA or NCCL.

    Args:
        worlds: A `WorldPool`, to reuse processes between plans.
        inject_bug: Picklable; returns a context manager that each rank runs inside.
        backend: The backend that would carry the GPU tensors.
        options: Fields of `ExecutionOptions`.
    """
    observations, original_start_world = [], plan_ranks.start_world

    class ObservedWorld(NamedTuple):
        run_all: object

        def run(self, task, **_):
            results = self.run_all(partial(run_observed, task, inject_bug))
            observations.extend(result[1:] for result in results)
            return [result[0] for result in results]

    @contextmanager
    def start_observed_world(plan, options, **sharing):
        if worlds is not None:
            yield ObservedWorld(partial(worlds.run, world_size=num_processes(plan)))
            return
        with original_start_world(plan, options, **sharing) as world:
            yield ObservedWorld(world.run)

    # DDP rebuilds its buckets in the second step.
    defaults = {"warm_up": 2, "steps": 1, "is_profiled": False}
    with mock.patch.object(plan_ranks, "start_world", start_observed_world):
        execution_options = runner.ExecutionOptions(device=GPU, **defaults | options)
        comparison = predict_and_run("plan", plan, execution_options)
    logs = [log for _, log in observations]
    violations = set().union(
        *(rank_violations for rank_violations, _ in observations), find_violations(logs, backend)
    )
    return RuleCheckResult(sorted(violations), comparison, logs)


def run_observed(task, inject_bug, rank_context):
    """Run `task` on a rank; return its result, device violations and communication log."""
    violations = set()
    with (
        inject_bug(),
        log_messages(violations) as log,
        track_placement(violations, log.log_collective),
    ):
        result = task(rank_context)
    return result, violations, log.events
