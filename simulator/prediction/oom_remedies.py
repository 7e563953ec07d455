"""Find the changes that make a plan fit in GPU memory, and rank them by step time.

A remedy is one structural change, or none, with the adjustments that it needs: a fused loss,
smaller micro-batches, checkpointing and so on. It is first tried with all adjustments at full
strength. If that fits, they are weakened one by one, the most costly first.

The structural changes are a higher ZeRO stage and larger parallel sizes. Offloading follows if
none of them is safe, and another library and changes to the training only if adjustments alone are
not enough. The last resort combines these two, as QLoRA under FSDP does. ZeRO-3 alone, over all
GPUs or within each node, is always tried, since it needs no other decision.

To keep this quick, a candidate's step is timed only once it fits, and no schedule is built if its
model states alone do not fit.

Every remedy gives a job that launches. One whose weights would be OOM while they load includes
`training.load_on_host`, if its library and tool can load them there.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from itertools import chain
from math import inf
from operator import attrgetter
from typing import Any, NamedTuple

from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.memory.oom_risk import PEAK_ERROR, FitVerdict
from rehearsal.simulator.memory.peak import min_required_bytes
from rehearsal.simulator.memory.quantized_loading import (
    HOST_LOADING_KEY,
    find_loading_oom,
    spell_host_loading,
)
from rehearsal.simulator.planning.libraries.plan_defaults import check_library_support
from rehearsal.simulator.planning.post_training.rollout_layout import get_token_budget
from rehearsal.simulator.planning.variants import Variant, list_written_defaults
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.intervals.step_uncertainty import find_uncertainty
from rehearsal.simulator.prediction.launch_failures import list_launch_failures
from rehearsal.simulator.prediction.memory_savers import (
    TRAINING_KEYS,
    Change,
    Ladder,
    MemorySavers,
)
from rehearsal.simulator.prediction.option_changes import list_option_changes
from rehearsal.simulator.prediction.peak_memory import (
    find_step_peak,
    iter_plans_by_device,
)
from rehearsal.simulator.prediction.proposals import predict_proposal, resolve_proposal
from rehearsal.simulator.prediction.resolve import (
    find_utilization,
    needs_fused_loss,
)
from rehearsal.simulator.prediction.results.prediction import (
    Prediction,
    get_memory_plan,
    get_memory_verdict,
    is_out_of_memory,
)
from rehearsal.simulator.prediction.work_balance import balance_work
from rehearsal.units import Bytes, Ratio

OFFLOADING = "offloading"
"""The row of the table of unknowns that most remedies depend on."""

MIN_NOTED_SLOWDOWN: Ratio = 1.1
"""The slowdown on a slow host from which advice mentions it."""

_SAFE_UTILIZATION: Ratio = 1 / PEAK_ERROR[1]
_MAX_UTILIZATION: Ratio = 0.999
"""A full GPU means that the allocator has to free its cache in every step."""
_MAX_PER_GROUP = 3


class Remedy(NamedTuple):
    """A change that makes a plan fit in GPU memory.

    Fields:
        change: Overrides of the plan's keys; None unsets a key.
        options: The same in the option names of the tool or training library, if they are known.
        host_memory_bytes: The RAM that offloading takes on one node.
        fits: `close` if the new peak is within the prediction error of the capacity.
        step_time_ratio: The new step time over the one that the plan would have if it fit. An RL
            step includes generation.
        is_estimate: Whether that ratio is estimated, as on a large topology graph.
        slow_host_ratio: `step_time_ratio` on a slow host. It differs only if either plan offloads
            to a host that nobody has measured.
    """

    change: dict[str, Any]
    options: tuple[str, ...]
    memory_peak_bytes: Bytes
    host_memory_bytes: Bytes
    fits: FitVerdict
    step_time_ratio: Ratio
    is_estimate: bool
    slow_host_ratio: Ratio

    @property
    def changes_training(self) -> bool:
        """Whether the model would learn differently, as with LoRA or shorter samples."""
        keys = {key for key, value in self.change.items() if value is not None} & TRAINING_KEYS
        if "batch.max_tokens" in self.change:  # a sequence length was the old token budget
            keys.discard("model.sequence_length")
        return bool(keys)

    @property
    def other_library(self) -> str | None:
        """The training library that the remedy needs, if it is not the plan's."""
        return self.change.get("training.library")

    def to_json(self) -> dict[str, Any]:
        """Return the remedy as JSON data."""
        options = list(self.options)
        return {**self._asdict(), "options": options, "changes_training": self.changes_training}


def find_remedies(result: Prediction) -> list[Remedy]:
    """Return ways to avoid a plan's OOM, in three groups with the safe and then the fast first.

    The first group keeps the training and the library, the second needs another library, and the
    third changes the training. For a plan that only risks an OOM, each leaves a safe margin.
    """
    return [*iter_remedies(result)]


def iter_remedies(result: Prediction) -> Iterator[Remedy]:
    """Yield the remedies of `find_remedies`, looking for each group only when it is read."""
    return chain.from_iterable(_iter_remedy_groups(result))


def find_same_job_remedies(result: Prediction) -> list[Remedy]:
    """Return the first group of `find_remedies`, which keeps the training and the library."""
    return next(_iter_remedy_groups(result), [])


def _iter_remedy_groups(result: Prediction) -> Iterator[list[Remedy]]:
    utilization = find_utilization(get_memory_plan(result))
    if utilization <= _SAFE_UTILIZATION:
        return
    search = _RemedySearch(result, _MAX_UTILIZATION if utilization > 1 else _SAFE_UTILIZATION)
    remedies: list[tuple[Change, Remedy]] = []
    for changes in search.iter_groups():
        group = search.rank(
            change
            for change in changes
            if not any(other.items() <= change.items() for other, _ in remedies)
        )
        remedies += group
        yield [remedy for _, remedy in group]


def remedies_to_json(result: Prediction) -> dict[str, Any]:
    """Return the JSON keys of all remedies and, for an OOM, of the first on its own."""
    is_oom = is_out_of_memory(result)
    if not (is_oom or get_memory_verdict(result) == "close"):
        return {}
    remedies = [remedy.to_json() for remedy in find_remedies(result)]
    return {**({"remedy": next(iter(remedies), None)} if is_oom else {}), "remedies": remedies}


class _RemedySearch:
    """Tries changes to one plan, and remembers the memory that each needs."""

    def __init__(self, result: Prediction, max_utilization: Ratio) -> None:
        self._result = result
        self._max_utilization = max_utilization
        self._resolved = plan = get_memory_plan(result)
        # `replace` drops the automatic choices.
        self._redundant = dict.fromkeys(list_written_defaults(plan.source.replace()))
        self._plan = plan.source.replace(self._redundant)
        self._kept: dict[str, Any] = {"batch.micro": plan.batch.micro}
        if plan.source.rollout and get_token_budget(plan.batch, plan.built_model.tokens_per_sample):
            self._kept["batch.padding"] = "packed"  # or `batch.micro` would count samples
        self._known_issues = {issue.problem for issue in check_library_support(plan.source)}
        self._utilizations: dict[frozenset[tuple[str, Any]], Ratio] = {}
        self._host_loaded: set[frozenset[tuple[str, Any]]] = set()

    def _build_savers(self, library: str | None) -> MemorySavers:
        if self._plan.rollout is None:
            return MemorySavers(self._plan, self._resolved, library)
        from rehearsal.simulator.prediction.rollout.memory_savers import RolloutMemorySavers  # noqa: PLC0415 - only RL needs it

        return RolloutMemorySavers(self._plan, self._resolved, library)

    def iter_groups(self) -> Iterator[list[Change]]:
        """Yield the changes that fit, for each of the groups of `find_remedies`."""
        library = self._plan.training.library
        savers = self._build_savers(library)
        adjustments = savers.list_adjustments()
        adjusted = [*self._iter_adjusted_rungs([{}], adjustments)]
        zero_stages = savers.list_zero_stages()
        sizes = savers.list_parallel_sizes()
        # A new layout that also needs adjustments can only be faster than recomputation.
        is_cheap = any("parallelism.recompute" not in change for change in adjusted)
        layouts = self._iter_first_fits([zero_stages, *sizes], [] if is_cheap else adjustments)
        changes = [*adjusted, *layouts]
        changes += self._iter_adjusted_rungs(savers.list_full_shardings(), [])
        # In a tool, another library is only one more option.
        has_tool = self._plan.training.tool is not None
        if adjusted:
            if all(self._utilization(change) >= _SAFE_UTILIZATION for change in changes):
                changes += self._iter_first_fits([savers.list_offloads()], adjustments)
            yield [*changes, *self._iter_first_fits(adjustments, [])]
            yield [
                fit
                for name in savers.alternatives
                if has_tool
                for fit in self._iter_full_shardings(name)
            ]
            return
        # What does not fit alone may fit on top of ZeRO, or of the first parallel size.
        sharded = [zero_stages, *adjustments] if zero_stages else adjustments
        changes = changes or [*self._iter_first_fits(sizes, sharded)]
        changes = changes or [*self._iter_first_fits(sizes[1:], [*sizes[:1], *adjustments])]
        offloaded = [*self._iter_first_fits([savers.list_offloads()], adjustments)]
        yield [*changes, *offloaded]
        alternatives = savers.alternatives if has_tool or not changes else ()
        by_library = [fit for name in alternatives for fit in self._iter_fits_under_library(name)]
        yield by_library
        by_training = [*self._iter_first_fits(savers.list_training_changes(), sharded)]
        if changes or offloaded or by_library or by_training:
            yield by_training
        else:
            yield [fit for name in alternatives for fit in self._iter_sharded_training(name)]

    def _iter_full_shardings(self, library: str) -> Iterator[Change]:
        """Yield the changes that fit with nothing but ZeRO-3 under another library."""
        rungs = self._build_savers(library).list_full_shardings()
        return self._iter_adjusted_rungs(_under_library(library, rungs), [])

    def _iter_fits_under_library(self, library: str) -> Iterator[Change]:
        """Yield the changes that fit under another library, without offloading if possible."""
        yield from self._iter_full_shardings(library)
        savers = self._build_savers(library)
        for ladder in (savers.list_zero_stages(), savers.list_offloads()):
            rungs = _under_library(library, ladder)
            if changes := [*self._iter_first_fits([rungs], savers.list_adjustments())]:
                yield from changes
                return

    def _iter_sharded_training(self, library: str) -> Iterator[Change]:
        """Yield the changes to the training that fit under another library's ZeRO-3."""
        savers = self._build_savers(library)
        for sharding in _under_library(library, savers.list_full_shardings()[:1]):
            ladders = savers.list_training_changes()
            sharded: list[Ladder] = [
                [{**sharding, **rung} for rung in ladder] for ladder in ladders
            ]
            yield from self._iter_first_fits(sharded, savers.list_adjustments())

    def _iter_first_fits(
        self, ladders: Iterable[Ladder], adjustments: Sequence[Ladder]
    ) -> Iterator[Change]:
        """Yield each ladder's first rung that fits with adjustments, and the first without."""
        for ladder in ladders:
            if first := next(self._iter_adjusted_rungs(ladder, adjustments), None):
                yield first
                if adjustments:
                    yield from self._iter_first_fits([ladder], [])

    def _iter_adjusted_rungs(
        self, rungs: Ladder, adjustments: Sequence[Ladder]
    ) -> Iterator[Change]:
        """Yield each rung that can be made to fit, with the least adjustments that it needs."""
        for rung in rungs:
            chosen = [ladder[-1] for ladder in adjustments]
            lowest = self._utilization(_merge(rung, chosen))
            if lowest >= self._max_utilization:
                continue
            # Leave room for the prediction error if that is possible.
            limit = _SAFE_UTILIZATION if lowest < _SAFE_UTILIZATION else _MAX_UTILIZATION
            for index, ladder in reversed([*enumerate(adjustments)]):
                for weaker in ({}, *ladder[:-1]):
                    trial = [*chosen[:index], weaker, *chosen[index + 1 :]]
                    if self._utilization(_merge(rung, trial)) < limit:
                        chosen = trial
                        break
            change = _merge(rung, chosen)
            if frozenset(change.items()) in self._host_loaded:
                change = {**change, HOST_LOADING_KEY: True}
            if change:
                yield change

    def _utilization(self, change: Change) -> Ratio:
        """Return the fullest GPU's peak over its capacity; infinite if the change is invalid."""
        key = frozenset(change.items())
        if key not in self._utilizations:
            try:
                self._utilizations[key] = self._estimate_utilization(change)
            except RehearsalError:
                self._utilizations[key] = inf
        return self._utilizations[key]

    def _estimate_utilization(self, change: Change) -> Ratio:
        plan = Variant({**self._kept, **change}).apply(self._plan)
        if any(issue.problem not in self._known_issues for issue in check_library_support(plan)):
            return inf
        frozen = freeze_plan(plan, self._resolved.explicit_profile)
        if list_launch_failures(frozen):
            return inf
        may_load_on_host = not frozen.training.load_on_host and spell_host_loading(frozen)
        if may_load_on_host and find_loading_oom(frozen):
            self._host_loaded.add(frozenset(change.items()))
            return self._utilization({**change, HOST_LOADING_KEY: True})
        highest = 0.0
        if plan.rollout:
            return find_utilization(frozen)
        frozen = balance_work(frozen)
        for job, ranks in iter_plans_by_device(frozen):
            capacity = job.cluster.device.memory
            if min_required_bytes(job, ranks) > capacity:
                return inf
            peak = find_step_peak(job, capacity, ranks).breakdown
            # A relaxed scheme's buffers are copies of a GPU's own weights.
            scheme_bytes = self._resolved.scheme_bytes
            if scheme_bytes:
                scheme_bytes *= peak.weights / self._result.memory.weights
            highest = max(highest, (peak.total + scheme_bytes) / capacity)
        is_risky = highest < _SAFE_UTILIZATION and needs_fused_loss(frozen)
        return _SAFE_UTILIZATION if is_risky else highest

    def rank(self, changes: Iterable[Change]) -> list[tuple[Change, Remedy]]:
        """Return the best remedies and ZeRO-3 alone, without those that only add to another."""
        distinct = {frozenset(change.items()): change for change in changes}.values()
        remedies = [(change, remedy) for change in distinct if (remedy := self._evaluate(change))]
        ranked: list[tuple[Change, Remedy]] = []
        for change, remedy in sorted(remedies, key=lambda pair: _rank_key(*pair)):
            if not any(other.items() <= change.items() for other, _ in ranked):
                ranked.append((change, remedy))
        best = ranked[:_MAX_PER_GROUP]
        plain = next((pair for pair in ranked if _is_zero_3_alone(pair[0])), None)
        return best if plain is None or plain in best else [*best[:-1], plain]

    def _evaluate(self, change: Change) -> Remedy | None:
        """Predict the user's plan with a change, which gets new automatic defaults."""
        result = self._result
        try:
            overrides = self._list_overrides(change)
            other, step_time, is_estimate = predict_proposal(
                result, resolve_proposal(result, overrides)
            )
        except RehearsalError:
            return None
        plan = get_memory_plan(other)
        if other.launch_problems or find_utilization(plan) >= self._max_utilization:
            return None
        options = list_option_changes(self._resolved, plan, change)
        time_ratio = step_time / result.step_time_s
        slow_host = find_offload_slowdown(other)
        return Remedy(
            overrides,
            options,
            other.memory_peak_bytes,
            other.host_memory.total if plan.training.offloads else 0.0,
            other.fits,
            time_ratio,
            is_estimate,
            time_ratio * slow_host / self._slow_host,
        )

    @cached_property
    def _slow_host(self) -> Ratio:
        """The slowdown of the user's own plan on a slow host."""
        return find_offload_slowdown(self._result)

    def _list_overrides(self, change: Change) -> dict[str, Any]:
        """Return a change's overrides, which also unset the written defaults that it replaces."""
        plan = self._result.plan
        overrides = Variant(change).overrides(plan)
        bare = plan.replace(self._redundant | overrides)
        return overrides | {
            key: None
            for key in self._redundant
            if key not in overrides
            and (key in bare.automatic_keys or attrgetter(key)(bare) != attrgetter(key)(plan))
        }


def _rank_key(change: Change, remedy: Remedy) -> tuple[bool, bool, bool, Ratio, int]:
    # Offloading comes last, because it needs host memory that the user may not have.
    offloads = any(key.startswith("training.offload") for key in change)
    # A smaller evaluation batch and host loading come first, as they leave the training as it is.
    is_other = "batch.evaluation" not in change and change.keys() != {HOST_LOADING_KEY}
    return offloads, remedy.fits != "yes", is_other, remedy.step_time_ratio, len(change)


def _is_zero_3_alone(change: Change) -> bool:
    keys = change.keys() - {"training.library", HOST_LOADING_KEY}
    return keys == {"parallelism.zero"} and change["parallelism.zero"] == 3


def _under_library(library: str, ladder: Ladder) -> Ladder:
    return [{"training.library": library, **rung} for rung in ladder]


def _merge(rung: Change, adjustments: Iterable[Change]) -> Change:
    merged = dict(rung)
    for adjustment in adjustments:
        merged |= {key: value for key, value in adjustment.items() if key not in rung}
    return merged


def find_offload_slowdown(result: Prediction) -> Ratio:
    """Return the step time on a slow host for offloading ÷ the predicted one."""
    if not (result.host_memory.total or result.rollout):
        return 1.0
    return find_uncertainty(result).get_range(OFFLOADING).high
