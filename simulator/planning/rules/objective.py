"""Validate `training.objective` and its reference model against the rest of a plan."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from rehearsal.models import catalogue as model_catalogue
from rehearsal.models.model import Model
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.model_setup.model_builder import build_model
from rehearsal.simulator.planning.post_training.objectives import (
    build_reference_section,
    has_reference,
    other_reference_name,
)
from rehearsal.simulator.planning.rules.context_expert_parallelism import (
    check_context_parallelism,
    check_expert_parallelism,
)
from rehearsal.simulator.planning.rules.model import check_model
from rehearsal.simulator.planning.rules.parallel_sizes import check_tensor_parallelism
from rehearsal.simulator.planning.sections.model import ModelSection
from rehearsal.simulator.planning.sections.parallelism import ParallelismSection
from rehearsal.simulator.planning.sections.training import TrainingSection

_REFERENCE_KEY = "training.reference_model"
_MAX_VOCABULARY_RATIO = 1.05  # models of one tokenizer pad their tables differently


def check_objective(
    training: TrainingSection | None,
    section: ModelSection,
    model: Model,
    parallelism: ParallelismSection | None,
) -> Iterator[PlanIssue]:
    """Check that the model supports the objective, and that the reference fits the layout."""
    if training is None:
        return
    if training.objective == "supervised":
        if training.reference_model not in {None, False}:
            hint = 'set training.objective, such as "dpo" or "distillation", or remove this key'
            yield PlanIssue(_REFERENCE_KEY, "supervised training has no reference model", hint)
    elif not _is_decoder_only(model):
        problem = f"{training.objective} needs a decoder-only language model from the catalogue"
        problem += f" or a config.json, not {model.name}"
        yield PlanIssue("training.objective", problem, "remove it, or choose another model")
    elif model.shape and model.shape.is_classifier:
        if training.objective != "dpo" or has_reference(training):
            problem = f"{training.objective} needs the logits of a language model, not a classifier"
            hint = 'for a reward model on pairs, use "dpo" with reference_model = false'
            yield PlanIssue("training.objective", problem, hint, related_keys=("model.task",))
    elif other_reference_name(training) is not None:
        reference_section = build_reference_section(section, training)
        issues = [_at_reference_key(issue, training) for issue in check_model(reference_section)]
        yield from issues or _check_reference(build_model(reference_section), model, parallelism)


def _is_decoder_only(model: Model) -> bool:
    return model.shape is not None and model.attention == "causal" and not model.shape.has_encoder


def _at_reference_key(issue: PlanIssue, training: TrainingSection) -> PlanIssue:
    """Move an error in the reference's `[model]` table to the key that names the model."""
    hint = issue.hint
    is_family = training.reference_model in model_catalogue.FAMILIES
    if is_family or "allowed:" in hint:
        hint = "" if is_family else hint.partition("allowed:")[0]  # keeps a suggestion
        hint += 'allowed: true, false, "precomputed", "copy", a model of `simulate list models`,'
        hint += " a Hugging Face repository id, or the path of a config.json"
    return PlanIssue(_REFERENCE_KEY, issue.problem, hint)


def _check_reference(
    reference: Model, policy: Model, parallelism: ParallelismSection | None
) -> Iterator[PlanIssue]:
    if not _is_decoder_only(reference):
        problem = f"{reference.name} is not a decoder-only language model"
        yield PlanIssue(_REFERENCE_KEY, problem, "choose another model")
        return
    assert reference.shape
    assert policy.shape
    sizes = reference.shape.vocabulary, policy.shape.vocabulary
    if max(sizes) > _MAX_VOCABULARY_RATIO * min(sizes):
        problem = f"{reference.name} has a vocabulary of {sizes[0]:,} tokens, and {policy.name}"
        problem += f" of {sizes[1]:,}"
        hint = "choose a model with the same tokenizer, or set model.vocabulary for both"
        yield PlanIssue(_REFERENCE_KEY, problem, hint)
    if parallelism is None:
        return
    if reference.num_blocks < parallelism.num_stages:
        problem = f"{reference.name} has {reference.num_blocks} layers, fewer than the"
        problem += f" {parallelism.num_stages} pipeline stages"
        yield PlanIssue(_REFERENCE_KEY, problem, "use fewer stages")
    issues = [
        *check_tensor_parallelism(parallelism, reference, None),
        *check_context_parallelism(parallelism, reference, None),
    ]
    if reference.shape.experts:
        issues += check_expert_parallelism(parallelism, reference, None)
    for issue in issues:
        yield replace(issue, problem=f"for the reference model {reference.name}: {issue.problem}")
