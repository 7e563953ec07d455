"""Report what an imported plan guessed or dropped, and what a guessed network may cost."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.planning.calibrated_settings import get_calibrated_settings
from rehearsal.simulator.planning.import_guesses import (
    FAST_ETHERNET,
    LINK_KEY,
    NICS_KEY,
    SLOW_ETHERNET,
)
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.sections.imported import DroppedSetting, Guess
from rehearsal.simulator.planning.text.toml_writer import toml_comment
from rehearsal.simulator.planning.variants import Variant
from rehearsal.simulator.prediction.assumptions.plan_defaults import describe_guess, iter_guesses
from rehearsal.simulator.prediction.proposals import predict_proposal, resolve_proposal
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.units import Seconds

_MAX_SETTING_LENGTH = 200  # characters; the plan has the whole text


def list_import_findings(plan: Plan) -> list[Finding]:
    """Return each guess of an imported plan, and each setting of its job that it lacks."""
    guesses = [*iter_guesses(plan)]
    findings = [Finding("guessed", guess.description, key=guess.key) for guess in guesses]
    known_keys = {guess.key for guess in guesses} | get_calibrated_settings(dict(plan)).keys()
    if plan.imported:
        dropped = (entry for entry in plan.imported.dropped if entry.key not in known_keys)
        findings += map(build_dropped_finding, dropped)
    return findings


def build_guess_finding(guess: Guess) -> Finding:
    """Return the finding of a value that an import guessed."""
    return Finding("guessed", describe_guess(guess), key=guess.key)


def build_dropped_finding(entry: DroppedSetting) -> Finding:
    """Return the finding of a job's setting that its plan does not model."""
    # Comments have no control characters, which a terminal would interpret.
    text = toml_comment(f"{_shorten(entry.setting)}: {entry.reason}")[2:]
    return Finding("dropped", text, key=entry.key)


def _shorten(text: str) -> str:
    return text if len(text) <= _MAX_SETTING_LENGTH else f"{text[:_MAX_SETTING_LENGTH]}…"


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
        with suppress(RehearsalError):
            other = resolve_proposal(result, variant.overrides(plan))
            step_times[variant.label] = predict_proposal(result, other).step_time_s
    return step_times
