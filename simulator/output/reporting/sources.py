"""The sources behind exactly one prediction: formulas, data sheets, fits."""

from __future__ import annotations

from rehearsal.simulator.output.reporting.explain import contributions
from rehearsal.simulator.prediction.results.prediction import Prediction


def sources(result: Prediction) -> str:
    """Sources of every formula and constant behind a result, as text."""
    cluster, profile = result.job.cluster, result.job.profile
    formulas = sorted({part.source for part in contributions(result)})
    cost = result.cost
    rates = [cost.price_source, cost.carbon_source] if cost else []
    lines = [
        f"device {cluster.device.name}: {cluster.device.source}",
        f"fabric {cluster.fabric.name}: {cluster.fabric.source}",
        f"network {cluster.network.name}: {cluster.network.source}",
        f"profile {profile.name}: {profile.basis}",
        *(f"formula: {source}" for source in formulas),
        *(f"rate: {source}" for source in rates if source),
    ]
    return "\n".join(lines) + "\n"
