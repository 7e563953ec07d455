"""Report what an imported plan guessed or dropped, and what a guessed network may cost."""

from __future__ import annotations

from typing import Any

from rehearsal.simulator.planning.guesses import FAST_ETHERNET, LINK_KEY, NICS_KEY, SLOW_ETHERNET
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.key_aliases import display_key
from rehearsal.simulator.planning.text.toml_writer import toml_comment, toml_value
from rehearsal.simulator.planning.variants import Variant
from rehearsal.simulator.prediction.predict import predict_variant
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.topologies.units import Seconds, format_quantity

_MAX_SETTING_LENGTH = 200  # characters; the plan has the whole text


def describe_guesses(*plans: Plan) -> list[str]:
    """Return a line for each guess and dropped setting of imported plans, without duplicates."""
    sections = [plan.imported for plan in plans if plan.imported]
    lines = [
        f"guessed {display_key(guess.key)} = {toml_value(guess.value)}: {guess.reason}"
        for section in sections
        for guess in section.guesses
    ]
    lines += [
        f"not in the plan: {_shorten(entry.setting)}: {entry.reason}"
        for section in sections
        for entry in section.dropped
    ]
    # Comments have no control characters, which a terminal would interpret.
    return [toml_comment(line)[2:] for line in dict.fromkeys(lines)]


def _shorten(text: str) -> str:
    return text if len(text) <= _MAX_SETTING_LENGTH else f"{text[:_MAX_SETTING_LENGTH]}…"


def guess_warnings(result: Prediction) -> list[str]:
    """Return the guesses behind a prediction, with its step time on plain Ethernet."""
    warnings = describe_guesses(result.plan)
    if step_times := predict_on_ethernet(result):
        times_text = " and ".join(
            f"{format_quantity(time, 's')} on {link}" for link, time in step_times.items()
        )
        warnings.append(
            f"the network is a guess; with one plain Ethernet NIC per node (TCP), a step takes"
            f" {times_text}"
        )
    return warnings


def guesses_to_json(result: Prediction) -> dict[str, Any]:
    """Return the `imported` entry of a result's JSON; it is absent for other plans."""
    imported = result.plan.imported
    if imported is None:
        return {}
    return {
        "imported": {
            "guesses": [guess._asdict() for guess in imported.guesses],
            "dropped": [entry._asdict() for entry in imported.dropped],
            "ethernet_step_time_s": predict_on_ethernet(result),
        }
    }


def predict_on_ethernet(result: Prediction) -> dict[str, Seconds]:
    """Return the step time by Ethernet link, if a job on several nodes has a guessed link."""
    plan = result.plan
    guessed_keys = [guess.key for guess in plan.imported.guesses] if plan.imported else []
    if LINK_KEY not in guessed_keys or plan.cluster.nodes == 1:
        return {}
    step_times = {}
    for link in (SLOW_ETHERNET, FAST_ETHERNET):
        variant = Variant({LINK_KEY: link, NICS_KEY: 1, "cluster.network.bandwidth": None}, link)
        # It cannot run on a rail-optimized network, for example, which needs all its NICs.
        if prediction := predict_variant(result, variant):
            step_times[variant.label] = prediction.step_time_s
    return step_times
