"""The sources behind exactly one prediction: formulas, data sheets, fits."""

from __future__ import annotations

from rehearsal.simulator.output.reporting.explain import contributions
from rehearsal.simulator.prediction.intervals.kinds import WORDS
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.topologies.layers import parameters
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import format_quantity


def sources(result: Prediction) -> str:
    """Sources of every formula and constant behind a result, as text."""
    cluster, profile = result.job.cluster, result.job.profile
    formulas = sorted({part.source for part in contributions(result)})
    cost = result.cost
    rates = [cost.price_source, cost.carbon_source] if cost else []
    links = {"intra-node": cluster.fabric, "inter-node": cluster.network}
    lines = [
        f"device {cluster.device.name}: {cluster.device.source}",
        *(
            f"{where} link {link.name}: {link.source}"
            for where, link in links.items()
            if link.name != "none"
        ),
        *(f"profile {name}: {basis}" for name, basis in profile_bases(profile)),
        *_layers(result),
        f"interval: {_interval_source(result)}",
        *(f"formula: {source}" for source in formulas),
        *(f"price or carbon intensity: {source}" for source in rates if source),
    ]
    return "\n".join(lines) + "\n"


def profile_bases(profile: Profile) -> list[tuple[str, str]]:
    """Name and own basis of a profile, then of each one that it inherits from."""
    rest, found = profile.basis, []
    for name in (profile.name, *reversed(profile.bases)):
        # A derived profile appends its name and basis to its parent's.
        rest, _, own = rest.rpartition(f"; {name}: ")
        found.append((name, own))
    return found


def _layers(result: Prediction) -> list[str]:
    """The values of the software and site parameters that priced a result."""
    profile = result.job.profile
    return [
        f"{name} = {format_quantity(profile.parameters[name], each.unit)}: {each.meaning}"
        for name, each in parameters().items()
        if profile.is_layered
    ]


def _interval_source(result: Prediction) -> str:
    """The measurements whose errors give the step time's interval."""
    if result.interval_kind == "profile":
        return "the [error] table of the profile"
    if result.interval_kind == "calibrated":
        return "errors on published runs, narrowed by the runs in the profile"
    if result.interval_kind == "assumed":
        return "errors on all published steps, because few resemble this job"
    return f"errors on published {WORDS[result.interval_kind]}"
