"""The record of one assumption."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal

from rehearsal.simulator.key_aliases import display_key
from rehearsal.simulator.memory.oom_risk import FitVerdict
from rehearsal.simulator.planning.text.toml_writer import toml_value
from rehearsal.units import Bytes, Ratio, Seconds

Origin = Literal["guess", "automatic", "hardware", "library", "calibration", "default"]


@dataclass(frozen=True, slots=True)
class Assumption:
    """A value that the user did not state, and what a plausible alternative would change.

    The predicted fields are None if there is no alternative, or if it could not be predicted.

    Fields:
        key, value: the dotted plan key, and the value that the prediction used.
        origin: an import's `guess`, an `automatic` choice, default `hardware`, a default of the
            `library`, a setting that `calibration` found, or another `default`.
        description: the assumption in words.
        alternative: overrides by dotted key, as for `Plan.replace`; None unsets a key.
        step_time_s: the step time with the alternative [s].
        time_ratio: the time with the alternative over the predicted one. With `[run]`, it also
            counts a change in the number of steps.
        memory_peak_bytes: the peak memory with the alternative [B].
        fits: the memory verdict with the alternative, as in `Result.fits`.
        reverses_verdict: whether only one of the two peaks exceeds the GPU's memory.
        cost_usd: the cost of the run with the alternative, in US dollars.
        is_estimate: whether time and cost are estimated, as on a large topology graph.
        fits_up_to: overrides for the most at which the job fits safely, if the memory verdict
            turns within the range of a guessed length or image size.
    """

    key: str
    value: Any
    origin: Origin
    description: str
    alternative: dict[str, Any] | None = None
    step_time_s: Seconds | None = None
    time_ratio: Ratio | None = None
    memory_peak_bytes: Bytes | None = None
    fits: FitVerdict | None = None
    reverses_verdict: bool = False
    cost_usd: float | None = None
    is_estimate: bool = False
    fits_up_to: dict[str, Any] | None = None


def format_settings(settings: Mapping[str, Any]) -> str:
    """Format values by dotted key as a plan would state them.

    >>> format_settings({"model.lora_rank": 16, "training.precision": "bf16", "run.price": None})
    'model.lora_rank = 16, training.precision = "bf16", run.price unset'
    """
    return ", ".join(
        f"{display_key(key)} {'unset' if value is None else f'= {toml_value(value)}'}"
        for key, value in settings.items()
    )
