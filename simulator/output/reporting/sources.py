"""The sources behind exactly one prediction: formulas, data sheets, fits."""

from __future__ import annotations

from rehearsal.simulator.output.reporting.explain import contributions
from rehearsal.simulator.prediction.intervals.kinds import WORDS
from rehearsal.simulator.prediction.results.prediction import Prediction


def sources(result: Prediction) -> str:
    """Sources of every formula and constant behind a result, as text."""
    cluster, profile = result.job.cluster, result.job.profile
    formulas = sorted({part.source for part in contributions(result)})
    cost = result.cost
    rates = [cost.price_source, cost.carbon_source] if cost else []
    lines = [
        f"device {cluster.device.name}: {cluster.device.source}",
        f"intra-node link {cluster.fabric.name}: {cluster.fabric.source}",
        f"inter-node link {cluster.network.name}: {cluster.network.source}",
        f"profile {profile.name}: {profile.basis}",
        f"interval: {_interval_source(result)}",
        *(f"formula: {source}" for source in formulas),
        *(f"price or carbon intensity: {source}" for source in rates if source),
    ]
    return "\n".join(lines) + "\n"


def _interval_source(result: Prediction) -> str:
    """The measurements whose errors give the step time's interval."""
    if result.interval_kind == "profile":
        return "the [error] table of the profile"
    if result.interval_kind == "assumed":
        return "errors on all published steps, because few resemble this job"
    return f"errors on published {WORDS[result.interval_kind]}"
