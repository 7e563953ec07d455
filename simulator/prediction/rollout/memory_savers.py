"""The plan changes that save GPU memory in the phases of an RL step."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from typing_extensions import override

from rehearsal.simulator.planning.libraries.registry import find_backend
from rehearsal.simulator.planning.post_training.rollout_layout import (
    get_token_budget,
    round_up_tokens,
)
from rehearsal.simulator.prediction.memory_savers import Change, Ladder, MemorySavers
from rehearsal.simulator.prediction.rollout.generators import (
    get_rollout,
    size_generators,
    suggest_generator_fix,
)
from rehearsal.simulator.prediction.rollout.memory import OFFLOAD_LEVELS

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
        rollout = get_rollout(self._resolved)
        generators = size_generators(self._resolved)
        if not generators.fits and (fix := suggest_generator_fix(self._resolved)):
            yield [fix[0]]
        if not (rollout.gpus or rollout.sleep):
            yield [{"rollout.sleep": True}]
        if (
            rollout.offload is not None
            and not self._resolved.built_cluster.device.shares_host_memory
        ):
            yield self._iter_further_offloads(rollout.offload)
        if self._plan.batch.padding in {"longest", "max-length"}:
            yield [{"batch.padding": "none"}]
        lowest = generators.least_fraction
        fractions = (round(generators.memory_fraction - cut / 10, 2) for cut in range(1, 10))
        yield [{"rollout.memory_fraction": value} for value in fractions if value >= lowest]
        yield from super()._iter_adjustments()

    def _iter_further_offloads(self, offloaded: tuple[str, ...]) -> Iterator[Change]:
        for state in reversed(OFFLOAD_LEVELS[-1]):
            if state not in offloaded and self._has_options({"rollout.offload": (state,)}):
                offloaded = (state, *offloaded)
                yield {"rollout.offload": offloaded}

    @override
    def _list_smaller_micro_batches(self) -> Ladder:
        plan = self._plan
        longest = get_rollout(self._resolved).max_sample_length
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
