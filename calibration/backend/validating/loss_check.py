"""Check that a plan's ranks train as a single process does.

Both train on one batch for a few steps. The first loss tests the forward pass. Repeating the batch
makes the later ones depend strongly on the gradients and the update. The timed steps cannot serve:
their dropout masks depend on the layout, and on new random data a loss hardly moves.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from itertools import accumulate, pairwise
from typing import Any

from rehearsal.calibration.backend.execution_options import ExecutionOptions
from rehearsal.calibration.backend.measuring.execution_cost import estimate_duration
from rehearsal.calibration.backend.measuring.measurement import losses_to_json
from rehearsal.calibration.backend.processes.local_world import LocalWorld, WorldTimeouts
from rehearsal.calibration.backend.processes.memory_check import required_bytes_per_rank
from rehearsal.calibration.backend.processes.plan_ranks import PlanRanks
from rehearsal.calibration.backend.processes.rank_loop import call_on_rank
from rehearsal.calibration.backend.processes.rank_placement import local_slots
from rehearsal.calibration.backend.processes.torchrun import LaunchedWorld
from rehearsal.calibration.backend.training.datasets import load_dataset
from rehearsal.calibration.backend.training.training_task import (
    TrainingTask,
    average_losses,
    build_task,
    num_sequences,
)
from rehearsal.calibration.host_resources import free_memory
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.rules.context_expert_parallelism import num_experts
from rehearsal.simulator.prediction.step.job import Job, build_job
from rehearsal.units import Bytes, Ratio, Seconds

_NUM_STEPS = 3  # two updates: the second uses optimizer state, and DDP's rebuilt buckets
_MAX_SINGLE_PROCESS_TIME: Seconds = 300.0
_STATE_BYTES_PER_PARAMETER = 20  # weights, master weights, two gradients and Adam's moments

_TOLERANCES: dict[str, tuple[Ratio, Ratio]] = {
    "fp32": (1e-4, 0.005),
    "tf32": (1e-3, 0.02),
    "fp16": (1e-3, 0.02),
    "bf16": (3e-3, 0.05),
}
"""The rounding error allowed, as fractions of the first loss and of how far the loss has moved."""

KnownLosses = dict[str, tuple[float, ...]]
"""The losses of single processes, which the layouts of one job share."""


@dataclass(frozen=True, slots=True)
class LossComparison:
    """The losses of a plan's ranks and of a single process, step by step.

    Fields:
        parallel: The mean over the samples of all ranks.
        tolerances: The largest difference that rounding explains.
        skip_reason: Why there are no losses; empty if they were compared.
    """

    parallel: tuple[float, ...] = ()
    single_process: tuple[float, ...] = ()
    tolerances: tuple[float, ...] = ()
    skip_reason: str = ""

    @property
    def is_equal(self) -> bool | None:
        """Whether the losses agree and the updates change them; None if none were compared."""
        if self.skip_reason:
            return None
        steps = zip(self.parallel, self.single_process, self.tolerances, strict=True)
        is_close = all(abs(loss - expected) <= limit for loss, expected, limit in steps)
        return is_close and not self._is_constant

    @property
    def _is_constant(self) -> bool:
        """Whether no update had an effect, which a fault in the shared optimizer would cause."""
        return len(set(self.parallel)) == 1

    def to_json(self) -> dict[str, Any]:
        """Return the comparison as JSON-serializable data; a loss that is not finite is null."""
        return {
            "parallel": losses_to_json(self.parallel),
            "single_process": losses_to_json(self.single_process),
            "tolerances": losses_to_json(self.tolerances),
            "skip_reason": self.skip_reason or None,
        }

    def format_lines(self) -> list[str]:
        """Format the verdict, and the losses of both sides."""
        if self.skip_reason:
            return [f"losses: not compared with a single process: {self.skip_reason}"]
        verdict = f"{'equal' if self.is_equal else 'UNEQUAL'} to a single process's"
        if self._is_constant:
            verdict = "UNCHANGED by the optimizer"
        series = {"all ranks": self.parallel, "single process": self.single_process}
        return [
            f"losses: {verdict} in {len(self.parallel)} steps on one batch",
            *(
                f"  {name:<22}{' → '.join(f'{loss:.6g}' for loss in losses)}"
                for name, losses in series.items()
            ),
        ]


def find_inexact_feature(plan: ResolvedPlan) -> str:
    """Say why a plan's losses differ from a single process's by design; empty if they do not."""
    parallelism = plan.parallelism
    sync = plan.synchronization
    optimizer = plan.training.optimizer
    is_model_split = parallelism.tensor * parallelism.pipeline * parallelism.expert > 1
    has_partial_optimizers = (
        is_model_split or parallelism.zero > 0 or sync.scheme != "all-reduce"
    ) or any(rule.split for rule in parallelism.layers)
    reasons = {
        f"{sync.scheme} is a relaxed scheme": sync.spec.has_independent_workers,
        "RL samples its own batches": plan.source.rollout is not None,
        "gradients are compressed": sync.compression is not None,
        "fixed point rounds at random": plan.training.precision not in _TOLERANCES,
        "layers are updated after each portion": any(
            rule.updates == "each-portion" for rule in parallelism.layers
        ),
        "L-BFGS runs on each shard by itself": optimizer == "lbfgs" and has_partial_optimizers,
        "Muon runs on each TP shard by itself": optimizer == "muon" and parallelism.tensor > 1,
        "ranks report the losses of unequal patches": parallelism.tensor > 1
        and plan.built_model.smallest_spatial_output is not None,
    }
    return next((reason for reason, applies in reasons.items() if applies), "")


def estimate_loss_check_time(
    executions: Iterable[tuple[ResolvedPlan, Seconds]], options: ExecutionOptions
) -> Seconds:
    """Return how long `compare_losses` takes for plans with these predicted step times."""
    total = 0.0
    time_alone_by_job: dict[str, Seconds] = {}
    for plan, step_time in executions:
        if _find_skip_reason(plan, options, step_time):
            continue
        total += estimate_duration(_NUM_STEPS * step_time, options.device)
        time_alone = estimate_duration(_NUM_STEPS * plan.world_size * step_time, options.device)
        job = _describe_single_process(plan)
        time_alone_by_job[job] = min(time_alone, time_alone_by_job.get(job, time_alone))
    return total + sum(time_alone_by_job.values())


def depends_on_micro_batches(plan: ResolvedPlan) -> bool:
    """Return whether their size may change the losses, as with batch norm or routed experts."""
    model = plan.built_model
    has_plain_loss = plan.training.objective == "supervised"
    return model.shape is None or num_experts(model) > 0 or not has_plain_loss


def _describe_single_process(plan: ResolvedPlan) -> str:
    """Return all that the losses of a single process depend on, which is not the layout."""
    layout_keys = {"balance"} if depends_on_micro_batches(plan) else {"balance", "micro"}
    batch = plan.batch.model_dump(exclude=layout_keys)
    sections = [plan.model.model_dump(), batch, plan.training.model_dump()]
    # TP may pad the vocabulary, and a library's sharding may change the type of the parameters.
    return repr((sections, plan.built_model.parameters, plan.param_precision))


def compare_losses(
    plan: ResolvedPlan,
    options: ExecutionOptions,
    step_time: Seconds,
    on_progress: Callable[[str], None] = lambda _: None,
    known_losses: KnownLosses | None = None,
) -> LossComparison:
    """Train a plan on its ranks and in a single process, if that is exact and affordable.

    Under a launcher, every rank calls this function and gets the result.

    Args:
        plan: A plan that has run with these options.
        step_time: Its measured step time [s].
        known_losses: Those of earlier calls with the same options. The call adds its own.
    """
    if reason := _find_skip_reason(plan, options, step_time):
        return LossComparison(skip_reason=reason)
    job = build_job(plan)
    ranks = PlanRanks(plan, options)
    samples = None
    if options.data is not None:
        samples = load_dataset(options.data, plan.built_model, num_sequences(plan), 1, options.seed)
    task = build_task(
        job,
        device=options.device,
        steps=_NUM_STEPS,
        seed=options.seed,
        samples=samples,
        timeout=options.choose_timeout(),
    )
    known_losses = {} if known_losses is None else known_losses
    key = _describe_single_process(plan)
    if key not in known_losses:
        known_losses[key] = _train_alone(job, task, ranks.launched_world, on_progress)
    expected = known_losses[key]
    if not expected:
        return LossComparison(skip_reason="the model does not fit on one device; use --shrink")
    train_fn = partial(call_on_rank, "validating.single_process", "train_rank", task)
    losses_by_rank = ranks.run(train_fn, ranks.select_backend(job), on_progress) or []
    losses = ranks.all_gather(average_losses(losses_by_rank))[0]
    return LossComparison(losses, expected, _compute_tolerances(plan, expected))


def _find_skip_reason(plan: ResolvedPlan, options: ExecutionOptions, step_time: Seconds) -> str:
    """Return why a single process cannot check the plan's losses, or "" if it can."""
    if feature := find_inexact_feature(plan):
        return feature
    if options.compute == "timed":
        return "--compute timed trains no model"
    if options.module is not None:
        return "the dropout of a --module cannot be turned off"
    if _NUM_STEPS * plan.world_size * step_time > _MAX_SINGLE_PROCESS_TIME:
        return "it would take too long; use --shrink"
    return ""


def _train_alone(
    job: Job, task: TrainingTask, world: LaunchedWorld | None, on_progress: Callable[[str], None]
) -> tuple[float, ...]:
    """Return the losses of a single process; empty if the model does not fit."""
    train_fn = partial(call_on_rank, "validating.single_process", "train_alone", task)
    free_bytes = world.processes[0].free_bytes if world else free_memory()
    # A GPU reports that it is out of memory; a host would kill the process.
    if task.device != "cuda" and _estimate_host_bytes(job) > free_bytes:
        return ()
    if world:
        results = world.run(train_fn, "gloo", [0], timeout=task.timeout, on_progress=on_progress)
        losses = world.all_gather(results[0] if results else ())[0]
    else:
        timeouts = WorldTimeouts(heartbeat=_MAX_SINGLE_PROCESS_TIME)
        with LocalWorld(local_slots(1), timeouts=timeouts) as local_world:
            (losses,) = local_world.run(train_fn, on_progress=on_progress)
    return tuple(losses)


def _estimate_host_bytes(job: Job) -> Bytes:
    """Return the size of the full model states, with the activations of one replica's ranks."""
    parallelism = job.resolved.parallelism
    num_ranks = parallelism.tensor * parallelism.pipeline * parallelism.context
    states = _STATE_BYTES_PER_PARAMETER * job.model.parameters
    return states + num_ranks * required_bytes_per_rank(job, "cpu")


def _compute_tolerances(plan: ResolvedPlan, expected: tuple[float, ...]) -> tuple[float, ...]:
    """Return each step's tolerance, which grows with the distance that the loss has covered."""
    training = plan.training
    # Muon orthogonalizes in bf16.
    precisions = (training.precision, "bf16" if training.optimizer == "muon" else "fp32")
    of_loss = _TOLERANCES[training.precision][0]
    of_change = max(_TOLERANCES[name][1] for name in (*precisions, training.gradient_precision))
    changes = (abs(after - before) for before, after in pairwise(expected))
    distances = accumulate(changes, initial=0.0)
    return tuple(of_loss * abs(expected[0]) + of_change * distance for distance in distances)
