"""Read how a fine-tuning job batches samples of varying length, and how many epochs it runs."""

from __future__ import annotations

from contextlib import suppress

from rehearsal.simulator.interop.importing.finetuning.spellings import (
    STEP_OPTIONS,
)
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.tracked_settings import TrackedSettings
from rehearsal.simulator.planning.libraries.families.huggingface import (
    TRAINER_OPTIONS,
)
from rehearsal.simulator.planning.libraries.tools.axolotl import AXOLOTL
from rehearsal.simulator.planning.libraries.tools.llama_factory import LLAMA_FACTORY

_OPTIONS_BY_PADDING = {
    "packed": tuple(
        options["batch.padding=packed"]
        for options in (AXOLOTL.option_names, TRAINER_OPTIONS, LLAMA_FACTORY.option_names)
    ),
    # These concatenate the samples of one micro-batch.
    "none": (
        TRAINER_OPTIONS["batch.padding=none"],
        AXOLOTL.option_names["batch.padding=none"],
        *("packing_samples", "use_remove_padding"),  # OpenRLHF and verl
    ),
    "max-length": ("pad_to_sequence_len", "pad_to_max_length"),
}
"""The switches that select each value of `batch.padding`. The first value that is on wins."""


def read_packing(settings: TrackedSettings, builder: PlanBuilder) -> None:
    """Set `batch.padding`, and warn if the step time depends on unknown sample lengths."""
    # Every switch is read, so that none is reported as unused.
    paddings = [
        padding
        for padding, options in _OPTIONS_BY_PADDING.items()
        for option in options
        if settings.get_bool(option)
    ]
    if "block_size" in settings.values:  # the Transformers examples concatenate their texts
        paddings.insert(0, "packed")
    padding = next(iter(paddings), None)
    builder.set("batch.padding", padding)
    if settings.get_text("packing_strategy") == "wrapped" or "block_size" in settings.values:
        builder.set("batch.attends_across_samples", padding == "packed" or None)
    length = builder.get_int("model.sequence_length", 0)
    if padding in {None, "none"} and length and not builder.is_guess("model.sequence_length"):
        reason = (
            f"each is assumed to have {length} tokens; for shorter ones use --set"
            " batch.mean_length=…"
        )
        builder.warn("samples are not packed", reason, key="batch.mean_length")
    _read_epochs(settings, builder)


def _read_epochs(settings: TrackedSettings, builder: PlanBuilder) -> None:
    """Set `run.epochs` if the user gave the data set's size, which no config states."""
    if "run.dataset" not in builder.values or settings.get_int(*STEP_OPTIONS):
        return
    if not any(f"run.{name}" in builder.values for name in ("tokens", "samples", "steps")):
        with suppress(ValueError):
            epochs = settings.get_text("num_train_epochs", "num_epochs", "max_epochs", "epochs")
            builder.set("run.epochs", float(epochs))
