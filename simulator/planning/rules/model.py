"""Validate the model's name, file and dimensions, and the batch's sample lengths."""

from __future__ import annotations

from collections.abc import Iterator

from rehearsal.models import catalogue as model_catalogue
from rehearsal.models.built_in.hf_model_ids import is_repository_id
from rehearsal.models.model import Model
from rehearsal.parsing.name_matching import closest_catalogue_name, format_choices
from rehearsal.parsing.toml_section import format_value
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.model_setup.model_builder import build_model
from rehearsal.simulator.planning.sections.batch import BatchSection
from rehearsal.simulator.planning.sections.model import ModelSection

_OTHER_MODELS_HINT = (
    "`simulate list models`; for any other model, use its Hugging Face repository id"
    " (owner/model), or set model.file to its config.json"
)


def check_sample_lengths(batch: BatchSection, model: Model) -> Iterator[PlanIssue]:
    """Check that `mean_length` is set where required and suits the model."""
    mean_length = batch.mean_length
    max_length = model.tokens_per_sample
    if mean_length is None:
        if batch.length_deviation is not None:
            problem = "requires mean_length"
            yield PlanIssue("batch.length_deviation", problem, "set it, or remove this key")
    elif model.shape is None:
        problem = f"applies only to transformers, not to {model.name}"
        yield PlanIssue("batch.mean_length", problem, "remove it")
    elif mean_length > max_length:
        problem = f"{mean_length:g} exceeds the maximum length of {max_length} tokens"
        hint = "lower it, or raise model.sequence_length"
        yield PlanIssue("batch.mean_length", problem, hint, related_keys=("model.sequence_length",))
    elif model.vision and mean_length < model.vision.tokens:
        problem = f"{mean_length:g} is below the {model.vision.tokens:,} image tokens of a sample"
        hint = "include them, or lower model.images_per_sample, image_pixels or image_tiles"
        yield PlanIssue(
            "batch.mean_length", problem, hint, related_keys=("model.images_per_sample",)
        )


def check_model(model: ModelSection) -> Iterator[PlanIssue]:
    """Yield the issues that prevent the model from being built."""
    given_keys = [name for name in ("name", "family", "file") if getattr(model, name)]
    if len(given_keys) > 1:
        problem = f"{given_keys[0]} and {given_keys[1]} are both set"
        related_keys = (f"model.{given_keys[1]}",)
        yield PlanIssue("model", problem, "remove one of them", related_keys=related_keys)
    elif model.family:
        required_keys = model_catalogue.REQUIRED_KEYS[model.family]
        if missing_keys := [name for name in required_keys if getattr(model, name) is None]:
            problem = f"the {model.family} family needs {', '.join(required_keys)}"
            yield PlanIssue("model.family", problem, f"add {', '.join(missing_keys)}")
        else:
            yield from _check_dimensions(model)
    elif model.file or is_repository_id(model.name or ""):
        yield from _check_dimensions(model)
    elif not model.name:
        problem = "needs a name, a config.json file, or a family with its dimensions"
        hint = 'add name = "gpt3-175b", or see `simulate list models`'
        yield PlanIssue("model", problem, hint)
    elif model.name in model_catalogue.FAMILIES:
        problem = f"'{model.name}' is an architecture family, not a model name"
        yield PlanIssue("model.name", problem, f'set family = "{model.name}"')
    elif not model_catalogue.is_builtin_model(model.name):
        model_names = model_catalogue.model_names()
        hint = format_choices(
            model.name, model_names, _OTHER_MODELS_HINT, matcher=closest_catalogue_name
        )
        yield PlanIssue("model.name", f"unknown model {format_value(model.name)}", hint)
    else:
        yield from _check_dimensions(model)


def _check_dimensions(model: ModelSection) -> Iterator[PlanIssue]:
    """Build the model and report a failure as an error at the plan key that it names."""
    try:
        built_model = build_model(model)
    except ValueError as error:
        name, colon, problem = str(error).partition(": ")
        if colon and name in ModelSection.model_fields:
            source_keys = ("model.name", "model.family", "model.file")
            yield PlanIssue(f"model.{name}", problem, related_keys=source_keys)
        else:
            yield PlanIssue("model", str(error), related_keys=("model.name", "model.family"))
        return
    # This is no error of the build, because a tool's defaults need the model and may change it.
    if (vision := built_model.vision) and vision.tokens > built_model.tokens_per_sample:
        problem = (
            f"{vision.images} x {vision.tokens // vision.images:,} image tokens exceed the sequence"
            f" length of {built_model.tokens_per_sample:,}, which includes them"
        )
        hint = "raise sequence_length, or lower images_per_sample, image_pixels or image_tiles"
        related_keys = ("model.sequence_length",)
        yield PlanIssue("model.images_per_sample", problem, hint, related_keys=related_keys)
