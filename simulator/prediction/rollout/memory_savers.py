"""The plan changes that save GPU memory in the phases of an RL step."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from math import ceil

from typing_extensions import override

from rehearsal.simulator.planning.libraries.registry import find_backend
from rehearsal.simulator.planning.rollout_layout import get_token_budget, round_up_tokens
from rehearsal.simulator.planning.rules.rollout import count_generator_gpus, list_generator_tp_sizes
from rehearsal.simulator.prediction.memory_savers import Change, Ladder, MemorySavers
from rehearsal.simulator.prediction.rollout.generators import (
    GeneratorMemory,
    get_rollout,
    size_generators,
    with_rollout,
)
from rehearsal.simulator.prediction.rollout.memory import OFFLOAD_LEVELS
from rehearsal.topologies.units import Ratio

_FRACTION_STEPS = 20  # suggested memory fractions are multiples of 0.05
_MIN_CACHE_FRACTION: Ratio = 0.05  # of the GPU, beyond the least with which a generator starts
_MAX_MEMORY_FRACTION: Ratio = 0.9  # vLLM's own default
_DIVISORS = (2, 4, 8)


class RolloutMemorySavers(MemorySavers):
    """Adds the ladders of generators, offloaded states and token budgets to the trainer's."""

    @override
    def _has_options(self, change: Change) -> bool:
        training = self._plan.training
        is_tool_key = next(iter(change)).startswith(("rollout.", "batch.max_tokens"))
        if is_tool_key and not find_backend(training.library, training.tool):
            return True
        return super()._has_options(change)

    @override
    def _iter_adjustments(self) -> Iterator[Iterable[Change]]:
        rollout, generators = get_rollout(self._resolved), size_generators(self._resolved)
        if not generators.fits:
            yield self._list_generator_fix(generators)
        if not (rollout.gpus or rollout.sleep):
            yield [{"rollout.sleep": True}]
        if rollout.offload is not None:
            yield self._iter_further_offloads(rollout.offload)
        if self._plan.batch.padding in {"longest", "max-length"}:
            yield [{"batch.padding": "none"}]
        lowest = self._find_least_fraction(generators)
        fractions = (round(generators.memory_fraction - cut / 10, 2) for cut in range(1, 10))
        yield [{"rollout.memory_fraction": value} for value in fractions if value >= lowest]
        yield from super()._iter_adjustments()

    def _find_least_fraction(self, generators: GeneratorMemory) -> Ratio:
        needed = generators.required_bytes / self._resolved.built_cluster.device.memory
        return ceil(_FRACTION_STEPS * (needed + _MIN_CACHE_FRACTION)) / _FRACTION_STEPS

    def _list_generator_fix(self, current: GeneratorMemory) -> Ladder:
        """Return the smallest TP size, and then the smallest budget, at which generators fit."""
        plan, rollout = self._resolved, get_rollout(self._resolved)
        assert plan.built_model.shape is not None
        num_gpus = count_generator_gpus(rollout, plan.cluster)
        sizes = list_generator_tp_sizes(plan.built_model.shape, num_gpus, rollout.expert)
        for size in sizes[sizes.index(current.tp_size) :]:
            generators = size_generators(with_rollout(plan, tensor=size))
            resized = {"rollout.tensor": size} if size > current.tp_size else {}
            if generators.fits:
                return [resized]
            if (fraction := self._find_least_fraction(generators)) <= _MAX_MEMORY_FRACTION:
                return [{**resized, "rollout.memory_fraction": fraction}]
        return []

    def _iter_further_offloads(self, offloaded: tuple[str, ...]) -> Iterator[Change]:
        for state in reversed(OFFLOAD_LEVELS[-1]):
            if state not in offloaded and self._has_options({"rollout.offload": (state,)}):
                offloaded = (state, *offloaded)
                yield {"rollout.offload": offloaded}

    @override
    def _list_smaller_micro_batches(self) -> Ladder:
        plan, longest = self._plan, get_rollout(self._resolved).max_sample_length
        budget = get_token_budget(
            self._resolved.batch, self._resolved.built_model.tokens_per_sample
        )
        if budget is None:
            return super()._list_smaller_micro_batches()
        sizes = {max(budget >> shift, longest) for shift in range(1, budget.bit_length())}
        # Without `max_tokens`, these two keys give the budget.
        replaced = {"batch.micro": 1} if self._resolved.batch.micro > 1 else {}
        if plan.is_written("model.sequence_length"):
            length = round_up_tokens(longest, plan.parallelism)
            replaced["model.sequence_length"] = length
        return [{"batch.max_tokens": n, **replaced} for n in sorted(sizes - {budget}, reverse=True)]

    @override
    def _list_shorter_samples(self) -> Ladder:
        length = get_rollout(self._resolved).max_response_length
        return [{"rollout.max_response_length": length // divisor} for divisor in _DIVISORS]
