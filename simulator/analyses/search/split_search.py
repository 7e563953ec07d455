"""Choose an RL job's split of the GPUs, its generators' TP size and its trainer's layout.

Generation and training interact only through the trainer's phase times, so each side is timed
alone. Splits are refined best first, in three stages: the trainer's time is bounded by perfect
scaling, then estimated in closed form, and then searched. At each stage, two generators stand for
all in a simulation of the scheme. The best combinations are then predicted in full.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import astuple, dataclass, field, replace
from functools import partial
from heapq import heapify, heappop, heappush
from itertools import islice
from math import gcd, inf
from typing import NamedTuple

from rehearsal.simulator.analyses.search.layout_estimator import LayoutEstimator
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
from rehearsal.simulator.analyses.search.request import SearchRequest
from rehearsal.simulator.analyses.search.trainer_search import TrainerEvaluator, TrainerSpace
from rehearsal.simulator.engines.rollout_schemes import TrainerTimes
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.rollout_layout import (
    find_trainer_size,
    list_generator_gpu_counts,
)
from rehearsal.simulator.planning.rules.rollout import list_generator_tp_sizes
from rehearsal.simulator.prediction.rollout.generators import (
    GeneratorLayout,
    get_rollout,
    lay_out_generators,
)
from rehearsal.simulator.prediction.rollout.lengths import draw_response_lengths
from rehearsal.simulator.prediction.rollout.rollout_prediction import simulate_rl_steps
from rehearsal.simulator.prediction.rollout.trainer import list_sample_lengths
from rehearsal.simulator.prediction.sweeping.point_evaluation import PointEvaluator
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.topologies.units import Ratio, Seconds

_MAX_FORCED_STAGES = 16  # a trainer whose size leaves no shallower pipeline is not tried
_MAX_RELAXED_SPLITS = 3
_SAMPLED_GENERATORS = 2  # the two that may end last
_SIMILAR_SIZE_RATIO: Ratio = 1.5  # generators of similar GPU counts have the same best TP size
_ESTIMATE_OPTIMISM: Ratio = 0.98
# The few, partly filled micro-batches of a small job are estimated badly, but searched quickly.
_MAX_SMALL_SPLITS = 8
_SMALL_ESTIMATE_OPTIMISM: Ratio = 0.5
_IMPROVEMENT_RATIO: Ratio = 0.995  # of the best time; a split must promise as much
_SAMPLING_ERROR: Ratio = 1.03  # TP sizes this close to the best are predicted in full
_SIMULATE, _ESTIMATE, _SEARCH = range(3)  # the stages of a split


class _Candidate(NamedTuple):
    """A complete layout and its step time with sampled generators."""

    time: Seconds
    layout: Layout


@dataclass(slots=True, eq=False)
class _Split:
    """One division of the GPUs, and what is known of its two sides.

    Fields:
        plan: The job with this split. It is not validated, and only describes the generators.
        generators: By TP size; None where they do not fit.
        estimate: The lowest closed-form time of one update.
    """

    plan: ResolvedPlan
    trainer_gpus: int
    tp_sizes: list[int]
    generators: dict[int, GeneratorLayout | None] = field(default_factory=dict)
    step_times: dict[tuple[int, TrainerTimes], Seconds] = field(default_factory=dict)
    state: SearchState = field(default_factory=SearchState)
    trainer: tuple[LayoutOptimizer, TrainerEvaluator] | None = None
    estimate: Seconds | None = None

    @property
    def gpus(self) -> int:
        """The GPUs that only generate."""
        return get_rollout(self.plan).gpus

    def get_generators(self, tp_size: int) -> GeneratorLayout | None:
        """Return the generators of a TP size, or None if they do not fit."""
        if tp_size not in self.generators:
            layout = lay_out_generators(_with_rollout(self.plan, tensor=tp_size))
            self.generators[tp_size] = layout if layout.fits else None
        return self.generators[tp_size]


class SplitOptimizer:
    """Finds the fastest layouts of an RL plan for one node count; see `LayoutOptimizer`."""

    def __init__(
        self, request: SearchRequest, nodes: int, predictions: PointEvaluator, state: SearchState
    ) -> None:
        self._request, self._nodes, self._state = request, nodes, state
        self._predictions, self._evaluator = predictions, LayoutEvaluator(request, predictions)
        self._rollout = get_rollout(request.resolved)
        self._steps = draw_response_lengths(self._rollout, seed=0)
        self._sample_lengths = list_sample_lengths(request.resolved, self._steps)
        self._splits = list(self._iter_splits())
        self._estimators: dict[int, LayoutEstimator] = {}  # by the trainer's GPUs per node
        self._searched: dict[_Split, _Candidate] = {}
        self._tp_size = self._rollout.tensor or 1  # the latest best, where the next climb starts
        self._best_tp_sizes: dict[int, int] = {}  # by the GPUs that only generate

    def run(self, limit: SearchLimit, on_predict: Callable[[Layout], None]) -> None:
        """Search the promising splits, then predict the best layouts of each in full."""
        self._search_splits(limit, on_predict)
        ranked = sorted(self._searched, key=lambda split: self._searched[split].time)
        layouts = [self._searched[split].layout for split in ranked]
        # If nothing fits safely, the largest trainer comes closest.
        for split in ranked[:1] or [split for split in self._splits if split.trainer][:1]:
            self._get_trainer(split)[0].run(limit, on_predict)
            layouts += self._list_finalists(split)
        for index, layout in enumerate(dict.fromkeys(layouts)):
            if index and time.monotonic() > limit.deadline:
                self._state.is_complete = False
                break
            on_predict(layout)
            self._predict(layout)
        for split in self._splits:
            self._state.pruned += split.state.pruned
            self._state.pruned["slower trainers"] += max(
                len(split.state.points)
                - sum(each.generator_gpus == split.gpus for each in layouts),
                0,
            )
            self._state.is_complete &= split.state.is_complete

    def find_any(self, limit: SearchLimit) -> SweepPoint | None:
        """Return any layout that fits, with as little work as possible."""
        # Smaller trainers need more memory, so they help only if the batch divides better.
        splits = (
            split
            for split in filter(self._has_generators, self._splits)
            if time.monotonic() < limit.deadline
        )
        for split in islice(splits, _MAX_RELAXED_SPLITS):
            if self._get_trainer(split)[0].find_any(limit):
                return self._predict(self._rank_layouts(split)[0].layout)
        return None

    def _predict(self, layout: Layout) -> SweepPoint | None:
        point = self._evaluator.predict(layout)
        return point if self._state.record(layout, point) else None

    def _iter_splits(self) -> Iterator[_Split]:
        """Yield the splits that the kept keys allow, the largest trainer first."""
        request, rollout = self._request, self._rollout
        cluster, model = (
            request.plan.cluster.with_derived(nodes=self._nodes),
            request.resolved.built_model,
        )
        assert model.shape is not None
        source = request.plan.model_copy(update={"cluster": cluster})
        plan = replace(request.resolved, source=source)
        is_pinned = "generator_gpus" in request.pinned
        # DP, TP and CP can absorb these factors of the trainer's size; the rest must be PP.
        factors = request.plan.batch.global_ * model.shape.heads
        for gpus in [rollout.gpus] if is_pinned else [0, *list_generator_gpu_counts(cluster)]:
            split_plan = _with_rollout(
                plan, gpus=gpus, max_staleness=gpus and rollout.max_staleness
            )
            num_gpus = cluster.num_devices - gpus
            if not find_trainer_size(cluster, get_rollout(split_plan)):
                continue
            if gpus and not is_pinned and num_gpus // gcd(num_gpus, factors) > _MAX_FORCED_STAGES:
                self._state.pruned["splits that need a deep pipeline"] += 1
                continue
            tp_sizes = list_generator_tp_sizes(model.shape, gpus or num_gpus)
            if "generator_tensor" in request.pinned:
                kept_size = rollout.tensor or lay_out_generators(split_plan).tp_size
                tp_sizes = [size for size in tp_sizes if size == kept_size]
            yield _Split(split_plan, num_gpus, tp_sizes)

    def _has_generators(self, split: _Split) -> bool:
        return any(map(split.get_generators, split.tp_sizes))

    def _search_splits(self, limit: SearchLimit, on_predict: Callable[[Layout], None]) -> None:
        """Search the largest trainer that fits, then each split that may beat the best so far."""
        pending = [*self._splits]
        while pending and not self._searched:
            if self._check_generators(split := pending.pop(0)):
                self._search_trainer(split, limit, on_predict)
        # Splits with few generators wait for the bound of the next larger one.
        num_waiting = min(sum(each.gpus < each.trainer_gpus for each in pending), len(pending) - 1)
        # An entry is a bound on the step time, the next stage, and an index of `pending`.
        queue = [
            (self._scale_training_time(split), _SIMULATE, index)
            for index, split in enumerate(pending)
            if index >= num_waiting
        ]
        heapify(queue)
        num_left = len(pending)
        while queue and time.monotonic() < limit.deadline:
            bound, stage, index = heappop(queue)
            best_time = min(candidate.time for candidate in self._searched.values())
            # A plan that allows staleness is always shown a layout that uses it.
            may_stop = not self._rollout.max_staleness or any(each.gpus for each in self._searched)
            if may_stop and bound > _IMPROVEMENT_RATIO * best_time:
                queue.clear()
                break
            split, new_bound = pending[index], inf
            if self._check_generators(split):
                new_bound = self._bound_step_time(split, stage)
            if stage == _SIMULATE and 0 < index <= num_waiting and new_bound < inf:
                # Fewer generators are no faster, so at most the trainer's gain is saved.
                gain = self._scale_training_time(split)
                gain -= self._scale_training_time(pending[index - 1])
                heappush(queue, (new_bound - gain, _SIMULATE, index - 1))
            elif stage == _SIMULATE and 0 < index <= num_waiting:
                heappush(queue, (bound, _SIMULATE, index - 1))
            if stage == _SEARCH and new_bound <= bound:  # else other searches have corrected it
                old_scale = self._find_scale()
                self._search_trainer(split, limit, on_predict)
                # The bounds of estimated splits fall at most as much as their scale.
                ratio = self._find_scale() / old_scale
                queue = sorted((ratio * t if s == _SEARCH else t, s, i) for t, s, i in queue)
            elif new_bound < inf:
                heappush(queue, (new_bound, min(stage + 1, _SEARCH), index))
                continue
            num_left -= 1
        self._state.is_complete &= not queue
        reason = "splits not searched" if queue else "splits estimated to be slower"
        self._state.pruned[reason] += num_left

    def _check_generators(self, split: _Split) -> bool:
        fits = self._has_generators(split)
        self._state.pruned["splits whose generators do not fit"] += not fits
        return fits

    def _search_trainer(
        self, split: _Split, limit: SearchLimit, on_predict: Callable[[Layout], None]
    ) -> None:
        self._get_trainer(split)[0].find_fastest(limit, on_predict)
        if candidates := self._rank_layouts(split):
            self._searched[split] = candidates[0]

    def _scale_training_time(self, split: _Split) -> Seconds:
        """Return the trainer's time if only compute counted, and scaled perfectly."""
        gpu_seconds: list[Seconds] = []
        for each, best in self._searched.items():
            times = self._get_times(each, best.layout)
            metrics = each.state.points[_without_generators(best.layout)].measures
            assert metrics is not None
            share = metrics.breakdown.compute_s / sum(astuple(metrics.breakdown))
            gpu_seconds.append(share * (times.logprob + times.update) * each.trainer_gpus)
        return min(gpu_seconds) / split.trainer_gpus

    def _find_scale(self) -> Ratio:
        """Return the lowest ratio so far of a trainer's time to its estimate of one update."""
        seen = {each: self._get_times(each, best.layout) for each, best in self._searched.items()}
        return min((t.logprob + t.update) / self._estimate(each) for each, t in seen.items())

    def _bound_step_time(self, split: _Split, stage: int) -> Seconds:
        """Return an optimistic step time, with a trainer that is scaled or else estimated."""
        seen = {each: self._get_times(each, best.layout) for each, best in self._searched.items()}
        if stage == _SIMULATE:
            training_time = self._scale_training_time(split)
        else:
            is_small = len(self._splits) <= _MAX_SMALL_SPLITS
            optimism = _SMALL_ESTIMATE_OPTIMISM if is_small else _ESTIMATE_OPTIMISM
            training_time = optimism * self._find_scale() * self._estimate(split)
        if training_time == inf:
            return inf
        sync_time = min((t.weight_sync for each, t in seen.items() if each.gpus), default=0.0)
        times = TrainerTimes(0.0, training_time, sync_time)
        for gpus, tp_size in self._best_tp_sizes.items():
            is_similar = max(gpus / split.gpus, split.gpus / gpus) <= _SIMILAR_SIZE_RATIO
            if is_similar and tp_size in split.tp_sizes and split.get_generators(tp_size):
                return self._simulate(split, times, tp_size)
        return self._choose_tp_size(split, times)[0]

    def _estimate(self, split: _Split) -> Seconds:
        self._get_trainer(split)
        assert split.estimate is not None
        return split.estimate

    def _get_times(self, split: _Split, layout: Layout) -> TrainerTimes:
        return self._get_trainer(split)[1].times[_without_generators(layout)]

    def _get_trainer(self, split: _Split) -> tuple[LayoutOptimizer, TrainerEvaluator]:
        """Return the optimizer and evaluator of a split's trainer, building them on first use."""
        if split.trainer is None:
            space = TrainerSpace(self._request, self._nodes, split.gpus, self._sample_lengths)
            size = find_trainer_size(split.plan.cluster, get_rollout(split.plan))
            assert size is not None
            estimator = LayoutEstimator(space, self._estimators.get(size[1]))
            self._estimators[size[1]] = estimator
            generators = next(filter(None, map(split.get_generators, split.tp_sizes)))
            evaluator = TrainerEvaluator(
                self._request, self._predictions, estimator, split.gpus, generators
            )
            optimizer = LayoutOptimizer(self._request, estimator, evaluator, split.state)
            split.trainer, split.estimate = (optimizer, evaluator), optimizer.estimate_best_time()
        return split.trainer

    def _simulate(self, split: _Split, times: TrainerTimes, tp_size: int) -> Seconds:
        """Return the step time with a sample of the generators; inf if they do not fit."""
        generators = split.get_generators(tp_size)
        if generators is None:
            return inf
        if (tp_size, times) not in split.step_times:
            run, _ = simulate_rl_steps(
                split.plan, generators, self._steps, times, _SAMPLED_GENERATORS
            )
            split.step_times[tp_size, times] = run.step_time
        return split.step_times[tp_size, times]

    def _choose_tp_size(self, split: _Split, times: TrainerTimes) -> tuple[Seconds, int]:
        """Return the best step time and its TP size, climbing from the latest best size."""
        sizes, simulate = split.tp_sizes, partial(self._simulate, split, times)
        by_distance = sorted(sizes, key=lambda size: abs(size - self._tp_size))
        best = next(filter(split.get_generators, by_distance))
        while simulate(best) > sum(times) / _IMPROVEMENT_RATIO:  # else the trainer is the limit
            index = sizes.index(best)
            nearby = min(sizes[max(index - 1, 0) : index + 2], key=simulate)
            if nearby == best:
                break
            best = nearby
        self._tp_size = best
        if split.gpus and simulate(best) > sum(times) / _IMPROVEMENT_RATIO:
            self._best_tp_sizes[split.gpus] = best
        return simulate(best), best

    def _rank_layouts(self, split: _Split) -> list[_Candidate]:
        """Combine a split's best trainers with their best generators, the fastest first."""
        points = split.state.points
        safe = [each for each in points if fits_with_error_margin(points[each], self._request)]
        if not safe:
            return []
        times = self._get_trainer(split)[1].times
        layouts = [min(safe, key=lambda layout: sum(times[layout]))]
        # Where generators are the limit, only the weight synchronization adds to the step.
        hidden_time = (
            self._choose_tp_size(split, times[layouts[0]])[0] - times[layouts[0]].weight_sync
        )
        if get_rollout(split.plan).max_staleness:
            layouts.append(
                min(
                    safe,
                    key=lambda each: max(sum(times[each]), hidden_time + times[each].weight_sync),
                )
            )
        candidates = []
        for layout in dict.fromkeys(layouts):
            total_time, tp_size = self._choose_tp_size(split, times[layout])
            complete = layout._replace(generator_gpus=split.gpus, generator_tensor=tp_size)
            candidates.append(_Candidate(total_time, complete))
        return sorted(candidates, key=lambda candidate: candidate.time)

    def _list_finalists(self, split: _Split) -> list[Layout]:
        """Return the best layout of a split, its close TP sizes, and other trainers."""
        points, finalists = split.state.points, []
        tp_size = next(filter(split.get_generators, split.tp_sizes))
        for best_time, best in self._rank_layouts(split)[:1]:
            assert best.generator_tensor is not None
            tp_size, times = best.generator_tensor, self._get_times(split, best)
            index = split.tp_sizes.index(tp_size)
            finalists = [best] + [
                best._replace(generator_tensor=size)
                for size in split.tp_sizes[max(index - 1, 0) : index + 2]
                if self._simulate(split, times, size) < _SAMPLING_ERROR * best_time
            ]
        fastest_first = sorted(points, key=lambda layout: step_time(points[layout]))
        return finalists + [
            layout._replace(generator_gpus=split.gpus, generator_tensor=tp_size)
            for layout in first_of_each_family(fastest_first)[:NUM_ALTERNATIVES]
        ]


def _without_generators(layout: Layout) -> Layout:
    return layout._replace(generator_gpus=None, generator_tensor=None)


def _with_rollout(plan: ResolvedPlan, **changes: int) -> ResolvedPlan:
    """Return `plan` with other `[rollout]` values, without validating it."""
    rollout = get_rollout(plan).with_derived(**changes)
    return replace(plan, source=plan.source.model_copy(update={"rollout": rollout}))
