"""Replay the parameter reads and updates of a simulated run with real gradients."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from math import inf, isfinite

import numpy as np

from rehearsal.simulator.analyses.learning.loss_curve import LossCurve, LossPoint
from rehearsal.simulator.analyses.learning.schemes.algorithm_protocol import TrainingAlgorithm
from rehearsal.simulator.analyses.learning.training_task import TrainingTask
from rehearsal.simulator.prediction.workers.parameter_history import (
    ParameterEventKind,
    ParameterHistory,
)
from rehearsal.simulator.process.progress import Progress

_POINTS_PER_CURVE = 200  # approximate
_DIVERGENCE_FACTOR = 10.0  # a run has diverged above this multiple of its initial loss


def replay(
    history: ParameterHistory, algorithm: TrainingAlgorithm, task: TrainingTask
) -> LossCurve:
    """Return the loss curve of the shared parameters over the entire run."""
    return replay_variants(history, [(algorithm, task)], -inf)[0]


def replay_variants(
    history: ParameterHistory,
    variants: Sequence[tuple[TrainingAlgorithm, TrainingTask]],
    target: float,
) -> list[LossCurve]:
    """Replay one run with several hyperparameter settings and return each loss curve.

    The variants advance in lockstep. One that reaches the target continues to the end of the run.
    If its loss is still below the target there, the other variants stop early.
    """
    next_step_counts = _next_step_counts(history, variants[0][0].passive_events)
    trials = [_Replay(history, next_step_counts, *variant) for variant in variants]
    active_trials = trials
    with (
        np.errstate(all="ignore"),  # diverging runs overflow
        Progress("learning, steps", history.target_steps) as progress,
    ):
        while active_trials:
            at_target = [trial for trial in active_trials if trial.points[-1].loss <= target]
            for trial in at_target:
                while trial.advance():
                    progress.update(trial.num_steps)
            if any(trial.curve.has_converged(target) for trial in at_target):
                break
            progress.update(active_trials[0].num_steps)
            active_trials = [trial for trial in active_trials if trial.advance()]
    return [trial.curve for trial in trials]


class _Replay:
    """The replay of a run with one hyperparameter setting, one loss point at a time."""

    def __init__(
        self,
        history: ParameterHistory,
        next_step_counts: list[int],
        algorithm: TrainingAlgorithm,
        task: TrainingTask,
    ) -> None:
        self.points = [LossPoint(0.0, 0, 0, task.problem.loss(algorithm.shared_parameters))]
        self.num_steps = 0
        self._algorithm = algorithm
        self._task = task
        self._remaining_points = self._iter_points(history, next_step_counts)
        self._now = 0.0
        self._diverged_at: float | None = None

    def advance(self) -> bool:
        """Compute the next point of the loss curve; return False if the run has ended."""
        point = next(self._remaining_points, None)
        if point is not None:
            self.points.append(point)
        return point is not None

    @property
    def curve(self) -> LossCurve:
        """The loss curve up to the current point."""
        samples = self._task.sampler.local_batch_size * self.num_steps
        now = self._now
        rates = (self._algorithm.num_updates / now, samples / now) if now else (0.0, 0.0)
        return LossCurve(self.points, *rates, diverged_at=self._diverged_at)

    def _iter_points(
        self, history: ParameterHistory, next_step_counts: list[int]
    ) -> Iterator[LossPoint]:
        algorithm = self._algorithm
        task = self._task
        handle_event = algorithm.handle_event
        prefetch = algorithm.prefetch
        next_eval_step = 0.0
        total_steps = 0
        events = zip(history.events, history.cumulative_steps, next_step_counts, strict=True)
        for event, total_steps, next_step_count in events:
            handle_event(event)
            if next_step_count:
                prefetch(event.worker, next_step_count)
            # The full loss is expensive: evaluate it only periodically, and after an update.
            if total_steps < next_eval_step or algorithm.num_updates == self.points[-1].updates:
                continue
            next_eval_step = total_steps + history.target_steps / _POINTS_PER_CURVE
            self._now = event.time
            self.num_steps = total_steps
            loss = task.problem.loss(algorithm.shared_parameters)
            if not isfinite(loss) or loss > _DIVERGENCE_FACTOR * self.points[0].loss:
                self._diverged_at = event.time
                return
            samples = task.sampler.local_batch_size * total_steps
            yield LossPoint(event.time, algorithm.num_updates, samples, loss)
        self.num_steps = total_steps


def _next_step_counts(
    history: ParameterHistory, passive_events: Collection[ParameterEventKind]
) -> list[int]:
    """For each event, return the step count at the same worker's next event.

    The count is 0 if the worker takes no step in between. Event kinds in `passive_events` are
    skipped.
    """
    next_step_counts = [0] * len(history.events)
    last_event_by_worker: dict[int, int] = {}
    steps_by_worker: dict[int, int] = {}
    for index, (_, event_type, worker, steps, _) in enumerate(history.events):
        if event_type in passive_events:
            continue
        if steps > steps_by_worker.get(worker, 0):
            steps_by_worker[worker] = steps
            if worker in last_event_by_worker:
                next_step_counts[last_event_by_worker[worker]] = steps
        last_event_by_worker[worker] = index
    return next_step_counts
