"""Search the layouts of an RL job's trainer for one split of the GPUs, without generating.

`LayoutOptimizer` does the search, with the two classes below. It estimates the time of one update,
and predicts the trainer's time in an RL step: log-probabilities, updates and weight
synchronization.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from statistics import fmean
from typing import Any

from typing_extensions import override

from rehearsal.simulator.analyses.search.layout_estimator import LayoutEstimator
from rehearsal.simulator.analyses.search.layout_evaluation import (
    MIN_PREDICTION_WORK,
    LayoutCheck,
    LayoutEvaluator,
)
from rehearsal.simulator.analyses.search.parallel_layout import Layout, layout_overrides
from rehearsal.simulator.analyses.search.request import SearchRequest
from rehearsal.simulator.analyses.search.space import SearchSpace
from rehearsal.simulator.engines.rollout_schemes import TrainerTimes
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.network.non_blocking_network import with_ideal_switch
from rehearsal.simulator.planning.post_training.rollout_layout import (
    round_up_tokens,
    trainer_cluster,
)
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.rollout.generators import GeneratorLayout, get_rollout
from rehearsal.simulator.prediction.rollout.micro_batches import get_padding, mean_attended_length
from rehearsal.simulator.prediction.rollout.rollout_prediction import predict_trainer
from rehearsal.simulator.prediction.sweeping.methods import extract_metrics
from rehearsal.simulator.prediction.sweeping.point_evaluation import PointEvaluator
from rehearsal.simulator.prediction.sweeping.points import SweepPoint, list_issues
from rehearsal.simulator.prediction.verdict import judge_job, judge_memory
from rehearsal.units import Count, Ratio

# Estimates use one sequence length, rounded up so that these TP and CP sizes divide it.
_TYPICAL_SIZES = {"tensor": 8, "context": 4}
_CHUNK_COUNTS = (1, 2, 4, 8)
_MAX_ROUTED_GPUS = 128  # larger trainers are ranked without the contention of a topology graph


class TrainerSpace(SearchSpace):
    """The layouts of the trainer when `generator_gpus` GPUs only generate."""

    neighbour_slack = 1.03  # narrower than usual, because several splits are searched

    def __init__(
        self, request: SearchRequest, nodes: int, generator_gpus: int, sample_lengths: Sequence[int]
    ) -> None:
        resolved = request.resolved
        self._rollout = get_rollout(resolved).with_derived(gpus=generator_gpus)
        self._model_section = resolved.model
        budget = resolved.batch.max_tokens or 0
        if budget:  # a micro-batch is one sequence of that length
            request = replace(request, pinned=request.pinned | {"micro"})
        if budget or not request.plan.is_written("model.sequence_length"):
            sizes = resolved.parallelism.with_derived(**_TYPICAL_SIZES)
            length = round_up_tokens(max(self._rollout.max_sample_length, budget), sizes)
            self._model_section = resolved.model.with_derived(sequence_length=length)
            source = resolved.source.model_copy(update={"model": self._model_section})
            resolved = replace(resolved, built_model=source.build_model())
        self._attended_length = mean_attended_length(sample_lengths)
        self._is_packed = get_padding(resolved) == "packed"
        # The fraction of a packed sequence that a sample of mean length takes.
        self._fill_fraction: Ratio = fmean(sample_lengths) / resolved.built_model.tokens_per_sample
        self.sample_lengths = sample_lengths
        super().__init__(replace(request, resolved=resolved), nodes)

    @override
    def _select_trainer_gpus(self, cluster: ClusterSection) -> ClusterSection:
        return trainer_cluster(cluster, self._rollout)

    @override
    def _worker_sections(self) -> dict[str, Any]:
        sections = super()._worker_sections()
        batch = sections["batch"].with_derived(padding=None, max_tokens=None)
        if self._is_packed:
            batch = batch.with_derived(
                padding="packed", mean_length=self._attended_length, length_deviation=0
            )
        # The reference model is offloaded where it does not fit, so it excludes no layout.
        training = sections["training"].with_derived(reference_model=False)
        changed = {"model": self._model_section, "batch": batch, "training": training}
        return sections | changed | {"rollout": None}

    @override
    def schedules(self, layout: Layout) -> Iterator[Layout]:
        # Few virtual stage counts are tried, since each split has its own search. The counts in
        # between save little of an RL step.
        is_pinned = "chunks" in self._request.pinned
        variants = super().schedules(layout)
        return (variant for variant in variants if is_pinned or variant.chunks in _CHUNK_COUNTS)

    @override
    def count_timed_microbatches(self, layout: Layout) -> Count:
        count = self.count_microbatches(layout)
        if not self._is_packed:
            return count
        num_packed = count * self._fill_fraction
        # A small update may not fill one micro-batch, but a pipeline's formulas need a whole one.
        return max(num_packed, 1) if layout.pipeline > 1 else num_packed


class TrainerEvaluator(LayoutEvaluator):
    """Predicts the trainer's time in an RL step.

    The optimizer compares predictions with its estimates, which cover only one update. All step
    times are therefore divided by the first layout's ratio of prediction to estimate.

    Fields:
        times: The actual phase times of each predicted layout.
    """

    def __init__(
        self,
        request: SearchRequest,
        predictions: PointEvaluator,
        estimator: LayoutEstimator,
        generator_gpus: int,
        generators: GeneratorLayout,
    ) -> None:
        super().__init__(request, predictions)
        assert isinstance(estimator.space, TrainerSpace)
        self._estimator = estimator
        self._sample_lengths = estimator.space.sample_lengths
        self._generator_gpus = generator_gpus
        self._generators = generators
        self._min_work = MIN_PREDICTION_WORK
        self.times: dict[Layout, TrainerTimes] = {}
        self._time_ratio: Ratio | None = None

    def _with_generators(self, layout: Layout) -> Layout:
        return layout._replace(
            generator_gpus=self._generator_gpus, generator_tensor=self._generators.tp_size
        )

    @override
    def check(self, layout: Layout) -> LayoutCheck:
        return super().check(self._with_generators(layout))

    @override
    def predict(
        self, layout: Layout, may_win: Callable[[SweepPoint], bool] | None = None
    ) -> SweepPoint:
        self.work_done += self.estimate_work(layout)
        base_plan = self._request.plan
        point = SweepPoint(settings=layout.settings, devices=None, plan=None, status="infeasible")
        try:
            plan = base_plan.replace(layout_overrides(base_plan, self._with_generators(layout)))
            if plan.cluster.has_graph and plan.world_size > _MAX_ROUTED_GPUS:
                plan = with_ideal_switch(plan)
            resolved = resolve_plan(plan)
            trainer = predict_trainer(resolved, self._sample_lengths, predict, seed=0)
        except RehearsalError as error:
            return replace(point, issues=list_issues(error))
        self.times[layout] = trainer.times
        time = sum(trainer.times)
        if self._time_ratio is None:
            estimate = self._estimator(layout)
            self._time_ratio = time / (estimate.time if estimate else trainer.update.step_time_s)
        verdict = judge_memory(resolved, trainer.memory.verdict)
        metrics = replace(
            extract_metrics(trainer.update),
            step_time_s=time / self._time_ratio,
            memory_peak_bytes=trainer.memory.peak.breakdown.total,
            memory_verdict=judge_job(resolved, verdict),
            verdict_if_launched=verdict,
        )
        return replace(point, plan=plan, status="completed", measures=metrics)
