"""Choose an RL job's split of the GPUs, its generators' TP size and its trainer's layout.

A split divides the GPUs between the generators and the trainer. The two sides interact only
through the trainer's phase times, so each is timed alone. A best-first search refines each split's
bound on the step time in three stages: the trainer is first assumed to scale perfectly, then
estimated in closed form, and then searched. Each bound comes from a simulation of the RL scheme in
which two generators represent all. The best combinations are finally predicted in full.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import astuple, dataclass, field, replace
from functools import partial
from heapq import heapify, heappop, heappush
from math import gcd, inf
from typing import NamedTuple

from rehearsal.simulator.analyses.search.layout_evaluation import (
    LayoutEvaluator,
    fits_with_error_margin,
    step_time,
)
from rehearsal.simulator.analyses.search.layout_optimizer import (
    NUM_ALTERNATIVES,
    LayoutOptimizer,
    SearchLimit,
    SearchState,
)
from rehearsal.simulator.analyses.search.parallel_layout import Layout, first_of_each_family
from rehearsal.simulator.analyses.search.prune_reasons import GENERATORS_DO_NOT_FIT
from rehearsal.simulator.analyses.search.request import SearchRequest
from rehearsal.simulator.analyses.search.trainer_search import TrainerEvaluator, TrainerSpace
from rehearsal.simulator.engines.rollout_schemes import TrainerTimes
from rehearsal.simulator.planning.post_training.rollout_layout import (
    find_trainer_size,
    list_generator_gpu_counts,
)
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.rules.rollout import list_generator_tp_sizes
from rehearsal.simulator.prediction.rollout.generators import (
    GeneratorLayout,
    get_rollout,
    lay_out_generators,
    with_rollout,
)
from rehearsal.simulator.prediction.rollout.lengths import draw_response_lengths
from rehearsal.simulator.prediction.rollout.rollout_prediction import simulate_rl_steps
from rehearsal.simulator.prediction.rollout.trainer import list_sample_lengths
from rehearsal.simulator.prediction.sweeping.point_evaluation import PointEvaluator
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.units import Ratio, Seconds

_MAX_FORCED_STAGES = 16  # a trainer whose GPU count needs a deeper pipeline is not tried
_SAMPLED_GENERATORS = 2  # the two that may end last
_SIMILAR_SIZE_RATIO: Ratio = 1.5  # generators of similar GPU counts have the same best TP size
_ESTIMATE_OPTIMISM: Ratio = 0.98  # factor that turns an estimate into a lower bound
# The few, partly filled micro-batches of a small job are estimated badly, but searched quickly.
_MAX_SMALL_JOB_SPLITS = 8
_SMALL_JOB_OPTIMISM: Ratio = 0.5
_IMPROVEMENT_RATIO: Ratio = 0.995  # a split is searched if its bound is below this much of the best
_SAMPLING_ERROR: Ratio = 1.03  # TP sizes this close to the best are predicted in full
_SCALE, _ESTIMATE, _SEARCH = range(3)  # how a split's trainer is timed next


class _Candidate(NamedTuple):
    """A trainer's layout with the generators' best TP size for it.

    Fields:
        step_time: Simulated with a sample of the generators.
    """

    step_time: Seconds
    trainer_layout: Layout
    trainer_times: TrainerTimes
    tp_size: int

    @property
    def training_time(self) -> Seconds:
        """The trainer's time per RL step, without weight synchronization."""
        return self.trainer_times.logprob + self.trainer_times.update


class _Trainer(NamedTuple):
    """The search for the trainer's layout in one split.

    Fields:
        times: The phase times of each layout that `optimizer` has predicted.
        estimate: The lowest closed-form time of one update.
    """

    optimizer: LayoutOptimizer
    times: dict[Layout, TrainerTimes]
    estimate: Seconds


@dataclass(slots=True, eq=False)
class _Split:
    """One division of the GPUs, and what is known of its two sides.

    Fields:
        plan: The job with this split. It is not validated, and only describes the generators.
        tp_sizes: The generators' possible TP sizes, in ascending order.
        generators: By TP size; None where they do not fit.
        step_times: Simulated so far, by the generators' TP size and the trainer's times.
        state: The trainer's predicted and pruned layouts.
        trainer: None until it is needed.
    """

    plan: ResolvedPlan
    trainer_gpus: int
    trainer_gpus_per_node: int
    tp_sizes: list[int]
    generators: dict[int, GeneratorLayout | None] = field(default_factory=dict)
    step_times: dict[tuple[int, TrainerTimes], Seconds] = field(default_factory=dict)
    state: SearchState = field(default_factory=SearchState)
    trainer: _Trainer | None = None

    @property
    def generator_gpus(self) -> int:
        """The number of GPUs that only generate; 0 if generators are colocated with the trainer."""
        return get_rollout(self.plan).gpus

    def get_generators(self, tp_size: int) -> GeneratorLayout | None:
        """Return the generators of a TP size, or None if they do not fit."""
        if tp_size not in self.generators:
            layout = lay_out_generators(with_rollout(self.plan, tensor=tp_size))
            self.generators[tp_size] = layout if layout.fits else None
        return self.generators[tp_size]

    def find_smallest_generators(self) -> GeneratorLayout | None:
        """Return the generators of the smallest TP size that fits, if any does."""
        return next(filter(None, map(self.get_generators, self.tp_sizes)), None)

    def list_adjacent_tp_sizes(self, tp_size: int) -> list[int]:
        """Return `tp_size` between the next smaller and the next larger size."""
        index = self.tp_sizes.index(tp_size)
        return self.tp_sizes[max(index - 1, 0) : index + 2]

    def add_generators(self, trainer_layout: Layout, tp_size: int) -> Layout:
        """Return the layout of the whole job."""
        return trainer_layout._replace(generator_gpus=self.generator_gpus, generator_tensor=tp_size)


class SplitOptimizer:
    """Finds the fastest layouts of an RL plan for one node count; see `LayoutOptimizer`."""

    def __init__(
        self, request: SearchRequest, nodes: int, predictions: PointEvaluator, state: SearchState
    ) -> None:
        self._request = request
        self._nodes = nodes
        self._state = state
        self._predictions = predictions
        self._evaluator = LayoutEvaluator(request, predictions)
        self._rollout = get_rollout(request.resolved)
        self._response_lengths = draw_response_lengths(self._rollout, seed=0)
        self._sample_lengths = list_sample_lengths(request.resolved, self._response_lengths)
        self._splits = list(self._iter_splits())
        self._best: dict[_Split, _Candidate] = {}  # of the searched splits in which a layout fits
        self._last_tp_size = self._rollout.tensor or 1  # where the next hill climb starts
        # By generator GPUs, for splits in which generation limits the step.
        self._best_tp_sizes: dict[int, int] = {}

    def run(self, limit: SearchLimit, on_predict: Callable[[Layout], None]) -> None:
        """Search the promising splits, then predict the best layouts of each in full."""
        self._search_splits(limit, lambda optimizer: optimizer.find_fastest(limit, on_predict))
        ranked = sorted(self._best, key=lambda split: self._best[split].step_time)
        layouts = [
            split.add_generators(self._best[split].trainer_layout, self._best[split].tp_size)
            for split in ranked
        ]
        # If nothing fits safely, the largest trainer comes closest.
        for split in ranked[:1] or [split for split in self._splits if split.trainer][:1]:
            self._get_trainer(split).optimizer.run(limit, on_predict)
            layouts += self._list_finalists(split)
        for index, layout in enumerate(dict.fromkeys(layouts)):
            if index and time.monotonic() > limit.deadline:
                self._state.is_complete = False
                break
            on_predict(layout)
            self._predict(layout)
        for split in self._splits:
            num_finalists = sum(layout.generator_gpus == split.generator_gpus for layout in layouts)
            self._state.pruned += split.state.pruned
            self._state.pruned["slower trainers"] += max(len(split.state.points) - num_finalists, 0)
            self._state.is_complete &= split.state.is_complete

    def has_faster_trainer(self, layout: Layout, min_speedup: Ratio) -> bool:
        """Whether estimates promise a trainer that is this much faster in a layout's split."""
        for split in self._splits:
            if split.generator_gpus == layout.generator_gpus and split.find_smallest_generators():
                optimizer, _ = self._build_trainer_search(split, SearchState())
                trainer_layout = layout._replace(generator_gpus=None, generator_tensor=None)
                return optimizer.promises_speedup(trainer_layout, min_speedup)
        return True

    def find_roughly_fastest(self, limit: SearchLimit) -> None:
        """Search the splits with few predictions of each trainer, and predict only the best."""
        self._search_splits(limit, lambda optimizer: optimizer.find_faster(inf, limit))
        if self._best:
            split, best = min(self._best.items(), key=lambda pair: pair[1].step_time)
            self._predict(split.add_generators(best.trainer_layout, best.tp_size))

    def _predict(self, layout: Layout) -> SweepPoint | None:
        point = self._evaluator.predict(layout)
        return point if self._state.record(layout, point) else None

    def _iter_splits(self) -> Iterator[_Split]:
        """Yield the splits that the kept keys allow, the largest trainer first."""
        request = self._request
        rollout = self._rollout
        cluster = request.plan.cluster.with_derived(nodes=self._nodes)
        model = request.resolved.built_model
        assert model.shape is not None
        source = request.plan.model_copy(update={"cluster": cluster})
        plan = replace(request.resolved, source=source)
        is_pinned = "generator_gpus" in request.pinned
        # DP, TP and CP can absorb these factors of the trainer's size; the rest must be PP.
        absorbed_factors = request.plan.batch.global_ * model.shape.heads
        # With 0 GPUs of their own, the generators are colocated with the trainer.
        gpu_counts = [rollout.gpus] if is_pinned else [0, *list_generator_gpu_counts(cluster)]
        for gpus in gpu_counts:
            staleness = rollout.max_staleness if gpus or not rollout.gpus else 0
            split_plan = with_rollout(plan, gpus=gpus, max_staleness=staleness)
            trainer_gpus = cluster.num_devices - gpus
            trainer_size = find_trainer_size(cluster, get_rollout(split_plan))
            if trainer_size is None:
                continue
            min_pp_size = trainer_gpus // gcd(trainer_gpus, absorbed_factors)
            if gpus and not is_pinned and min_pp_size > _MAX_FORCED_STAGES:
                self._state.pruned["splits that need a deep pipeline"] += 1
                continue
            tp_sizes = list_generator_tp_sizes(model.shape, gpus or trainer_gpus, rollout.expert)
            if tp_sizes and "generator_tensor" in request.pinned:
                kept_size = rollout.tensor or lay_out_generators(split_plan).tp_size
                tp_sizes = [size for size in tp_sizes if size == kept_size]
            yield _Split(split_plan, trainer_gpus, trainer_size[1], tp_sizes)

    def _search_splits(self, limit: SearchLimit, search: Callable[[LayoutOptimizer], None]) -> None:
        """Search the largest trainer that fits, then each split that may beat the best so far."""
        pending = [*self._splits]
        while pending and not self._best:
            if not self._prune_if_generators_oom(split := pending.pop(0)):
                self._search_trainer(split, search)
        # A split with few generators is queued only once the next larger one has a bound.
        num_small = sum(split.generator_gpus < split.trainer_gpus for split in pending)
        num_deferred = min(num_small, len(pending) - 1)
        # An entry is a bound on the step time, the next stage, and an index of `pending`.
        queue = [
            (self._ideal_training_time(split), _SCALE, index)
            for index, split in enumerate(pending)
            if index >= num_deferred
        ]
        heapify(queue)
        num_undecided = len(pending)
        while queue and time.monotonic() < limit.deadline:
            bound, stage, index = heappop(queue)
            if not self._is_worth_refining(bound):
                queue.clear()
                break
            split = pending[index]
            is_oom = self._prune_if_generators_oom(split)
            new_bound = inf if is_oom else self._bound_step_time(split, stage)
            if stage == _SCALE and 0 < index <= num_deferred:
                # Fewer generators are no faster, so at most the trainer's gain is saved.
                gain = self._ideal_training_time(split)
                gain -= self._ideal_training_time(pending[index - 1])
                heappush(queue, (new_bound - gain if new_bound < inf else bound, _SCALE, index - 1))
            # A bound that other searches have raised since it was queued waits for its turn again.
            if stage == _SEARCH and new_bound <= bound:
                old_correction = self._find_estimate_correction()
                self._search_trainer(split, search)
                # Bounds that rest on an estimate fall at most as much as its correction.
                ratio = self._find_estimate_correction() / old_correction
                queue = sorted(
                    (ratio * bound if stage == _SEARCH else bound, stage, index)
                    for bound, stage, index in queue
                )
            elif new_bound < inf:
                heappush(queue, (new_bound, min(stage + 1, _SEARCH), index))
                continue
            num_undecided -= 1
        self._state.is_complete &= not queue
        reason = "splits not searched" if queue else "splits estimated to be slower"
        self._state.pruned[reason] += num_undecided

    def _is_worth_refining(self, bound: Seconds) -> bool:
        """Return whether a split with this bound on its step time may enter the result."""
        # A plan that allows staleness is always shown a layout that uses it.
        if self._rollout.max_staleness and not any(split.generator_gpus for split in self._best):
            return True
        return bound <= _IMPROVEMENT_RATIO * min(best.step_time for best in self._best.values())

    def _prune_if_generators_oom(self, split: _Split) -> bool:
        """Return whether the generators fit at no TP size, and count the split as pruned if so."""
        is_oom = split.find_smallest_generators() is None
        # Adding 0 also creates the entry, which sets its place among the reported reasons.
        self._state.pruned[GENERATORS_DO_NOT_FIT] += int(is_oom)
        return is_oom

    def _search_trainer(self, split: _Split, search: Callable[[LayoutOptimizer], None]) -> None:
        search(self._get_trainer(split).optimizer)
        if best := self._find_best_candidate(split):
            self._best[split] = best

    def _ideal_training_time(self, split: _Split) -> Seconds:
        """Return the trainer's time if the compute of the searched splits scaled perfectly."""
        gpu_seconds: list[Seconds] = []
        for searched, best in self._best.items():
            metrics = searched.state.points[best.trainer_layout].measures
            assert metrics is not None
            compute_share = metrics.breakdown.compute_s / sum(astuple(metrics.breakdown))
            gpu_seconds.append(compute_share * best.training_time * searched.trainer_gpus)
        return min(gpu_seconds) / split.trainer_gpus

    def _find_estimate_correction(self) -> Ratio:
        """Return the lowest ratio so far of a trainer's time to its estimate of one update."""
        return min(
            best.training_time / self._get_trainer(split).estimate
            for split, best in self._best.items()
        )

    def _bound_step_time(self, split: _Split, stage: int) -> Seconds:
        """Return an optimistic step time, with a trainer that scales perfectly or is estimated."""
        if stage == _SCALE:
            training_time = self._ideal_training_time(split)
        else:
            is_small = len(self._splits) <= _MAX_SMALL_JOB_SPLITS
            optimism = _SMALL_JOB_OPTIMISM if is_small else _ESTIMATE_OPTIMISM
            correction = optimism * self._find_estimate_correction()
            training_time = correction * self._get_trainer(split).estimate
        if training_time == inf:
            return inf
        sync_times = (
            best.trainer_times.weight_sync
            for searched, best in self._best.items()
            if searched.generator_gpus
        )
        times = TrainerTimes(0.0, training_time, min(sync_times, default=0.0))
        for num_gpus, tp_size in self._best_tp_sizes.items():
            fewer, more = sorted((num_gpus, split.generator_gpus))
            is_similar = more <= _SIMILAR_SIZE_RATIO * fewer
            if is_similar and tp_size in split.tp_sizes and split.get_generators(tp_size):
                return self._simulate_step(split, times, tp_size)
        return self._choose_tp_size(split, times)[0]

    def _get_trainer(self, split: _Split) -> _Trainer:
        """Return the search for a split's trainer, building it on first use."""
        if split.trainer is None:
            optimizer, evaluator = self._build_trainer_search(split, split.state)
            split.trainer = _Trainer(optimizer, evaluator.times, optimizer.estimate_best_time())
        return split.trainer

    def _build_trainer_search(
        self, split: _Split, state: SearchState
    ) -> tuple[LayoutOptimizer, TrainerEvaluator]:
        request = self._request
        generator_gpus = split.generator_gpus
        space = TrainerSpace(request, self._nodes, generator_gpus, self._sample_lengths)
        estimator = self._state.build_estimator(space, split.trainer_gpus_per_node)
        generators = split.find_smallest_generators()
        assert generators
        evaluator = TrainerEvaluator(
            request, self._predictions, estimator, generator_gpus, generators
        )
        return LayoutOptimizer(request, estimator, evaluator, state), evaluator

    def _simulate_step(self, split: _Split, times: TrainerTimes, tp_size: int) -> Seconds:
        """Return the step time with a sample of the generators; inf if they do not fit."""
        generators = split.get_generators(tp_size)
        if generators is None:
            return inf
        if (tp_size, times) not in split.step_times:
            outcome, _ = simulate_rl_steps(
                split.plan, generators, self._response_lengths, times, _SAMPLED_GENERATORS
            )
            split.step_times[tp_size, times] = outcome.step_time
        return split.step_times[tp_size, times]

    def _choose_tp_size(self, split: _Split, times: TrainerTimes) -> tuple[Seconds, int]:
        """Return the best step time and its TP size, by hill climbing from the last best size."""
        simulate = partial(self._simulate_step, split, times)
        by_distance = sorted(split.tp_sizes, key=lambda size: abs(size - self._last_tp_size))
        best = next(filter(split.get_generators, by_distance))
        # Once the step is this short, the trainer limits it and faster generators gain nothing.
        trainer_limit = sum(times) / _IMPROVEMENT_RATIO
        while simulate(best) > trainer_limit:
            nearby = min(split.list_adjacent_tp_sizes(best), key=simulate)
            if nearby == best:
                break
            best = nearby
        self._last_tp_size = best
        if split.generator_gpus and simulate(best) > trainer_limit:
            self._best_tp_sizes[split.generator_gpus] = best
        return simulate(best), best

    def _find_best_candidate(self, split: _Split) -> _Candidate | None:
        """Combine a split's predicted trainers with generators; None if none fits safely."""
        safe = [
            layout
            for layout, point in split.state.points.items()
            if fits_with_error_margin(point, self._request)
        ]
        if not safe:
            return None
        times = self._get_trainer(split).times
        fastest = min(safe, key=lambda layout: sum(times[layout]))
        layouts = [fastest]
        generation_time = (
            self._choose_tp_size(split, times[fastest])[0] - times[fastest].weight_sync
        )

        def overlapped_step_time(layout: Layout) -> Seconds:
            # Where generators are the limit, only the weight synchronization adds to the step.
            return max(sum(times[layout]), generation_time + times[layout].weight_sync)

        if split.generator_gpus and get_rollout(split.plan).max_staleness:
            layouts.append(min(safe, key=overlapped_step_time))
        candidates = []
        for layout in dict.fromkeys(layouts):
            total_time, tp_size = self._choose_tp_size(split, times[layout])
            candidates.append(_Candidate(total_time, layout, times[layout], tp_size))
        return min(candidates, key=lambda candidate: candidate.step_time)

    def _list_finalists(self, split: _Split) -> list[Layout]:
        """Return a split's best layout, the same with close TP sizes, and other trainers."""
        points = split.state.points
        finalists = []
        tp_size = next(filter(split.get_generators, split.tp_sizes))
        if best := self._find_best_candidate(split):
            tp_size = best.tp_size
            max_time = _SAMPLING_ERROR * best.step_time
            finalists = [
                split.add_generators(best.trainer_layout, size)
                for size in (tp_size, *split.list_adjacent_tp_sizes(tp_size))
                if self._simulate_step(split, best.trainer_times, size) < max_time
            ]
        fastest_first = sorted(points, key=lambda layout: step_time(points[layout]))
        trainers = first_of_each_family(fastest_first)[:NUM_ALTERNATIVES]
        return finalists + [split.add_generators(layout, tp_size) for layout in trainers]
