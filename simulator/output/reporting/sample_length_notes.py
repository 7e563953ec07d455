"""Warn if a prediction depends much on sample lengths that the plan does not state."""

from __future__ import annotations

from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.variants import Variant
from rehearsal.simulator.prediction.budget.run_cost import count_run_steps
from rehearsal.simulator.prediction.predict import predict_variant
from rehearsal.simulator.prediction.results.prediction import Prediction, get_resolved_plan
from rehearsal.topologies.units import Ratio, Seconds, format_duration, format_quantity

_SHORT_SAMPLE: Ratio = 0.25  # of the sequence length, for the example in the warning
_MIN_CHANGE: Ratio = 1.2


def sample_length_warnings(result: Prediction) -> list[str]:
    """Give the step or run time for other sample lengths, if these are unstated and matter."""
    plan, model = result.plan, result.job.model
    batch = plan.batch
    if model.shape is None or result.rollout or not _has_varying_samples(plan):
        return []
    if batch.mean_length is None:
        length = max(1, round(_SHORT_SAMPLE * model.tokens_per_sample))
        key, value = "batch.mean_length", float(length)
        assumption = f"every sample counts as {model.tokens_per_sample:,} tokens"
    elif batch.length_deviation is None and plan.run is not None:
        key, value = "batch.length_deviation", batch.mean_length
        assumption = "it is taken as half of the mean length"
    else:
        return []
    variant = predict_variant(result, Variant({key: value, "batch.micro": batch.micro}))
    if variant is None:
        return []
    time, other_time = _total_time(result), _total_time(variant)
    if 1 / _MIN_CHANGE < other_time / time < _MIN_CHANGE:
        return []
    if plan.run is None:
        subject, times = "a step takes", [format_quantity(t, "s") for t in (other_time, time)]
    else:
        subject, times = "the steps of the run take", [*map(format_duration, (other_time, time))]
    effect = f"at {value:,.0f} tokens, {subject} {times[0]} instead of {times[1]}"
    return [f"{key} is not set, so {assumption}; {effect}"]


def _has_varying_samples(plan: Plan) -> bool:
    """Return whether a plan suggests a data set of documents, and not a stream of tokens."""
    if plan.batch.padding is not None or plan.batch.mean_length is not None:
        return True
    if plan.run is None:
        return False
    # Megatron-LM's --train-samples counts full sequences.
    is_finetuning = bool(plan.model.adapter_rank) or plan.training.traits.runs_hf_trainer
    return plan.run.epochs is not None or (plan.run.samples is not None and is_finetuning)


def _total_time(result: Prediction) -> Seconds:
    """Return the time of all steps of the run, or of one step if the plan has no run."""
    num_steps = count_run_steps(get_resolved_plan(result)) if result.plan.run else 1
    return num_steps * result.step_time_s
