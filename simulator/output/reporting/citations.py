"""Cite the formulas, data sheets and calibration data behind a prediction."""

from __future__ import annotations

from collections.abc import Iterator

from rehearsal.simulator.output.reporting.accuracy import format_accuracy
from rehearsal.simulator.output.reporting.accuracy_figures import BLIND_TESTS
from rehearsal.simulator.output.reporting.critical_path import compute_contributions
from rehearsal.simulator.prediction.intervals.step_uncertainty import get_uncertainty
from rehearsal.simulator.prediction.intervals.table import load_table
from rehearsal.simulator.prediction.results.prediction import Prediction, list_device_jobs
from rehearsal.simulator.profiles.kernel_rates.grouped import grouped_source
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.profiles.slowdowns import slowdown_parameters
from rehearsal.simulator.timing.scheduled_plan import ScheduledPlan
from rehearsal.units import format_quantity


def format_sources(result: Prediction) -> str:
    """List a citation for every formula and hardware constant behind a prediction."""
    jobs = list_device_jobs(result)
    formula_citations = sorted(
        {contribution.source for contribution in compute_contributions(result)}
    )
    cost = result.cost
    rate_sources = [cost.price_source, cost.carbon_source] if cost else []
    lines = [
        *dict.fromkeys(line for job in jobs for line in _iter_hardware_sources(job)),
        *dict.fromkeys(line for job in jobs for line in _format_grouped_gemm(job)),
        *_format_profile_parameters(result),
        f"accuracy: {format_accuracy(result)}",
        *_format_unknowns(result),
        *_format_blind_tests(),
        *(f"formula: {source}" for source in formula_citations),
        *(f"price or carbon intensity: {source}" for source in rate_sources if source),
    ]
    return "\n".join(lines) + "\n"


def _iter_hardware_sources(job: ScheduledPlan) -> Iterator[str]:
    cluster = job.cluster
    yield f"device {cluster.device.name}: {cluster.device.source}"
    for scope, link in {"intra-node": cluster.fabric, "inter-node": cluster.network}.items():
        if link.name != "none":
            yield f"{scope} link {link.name}: {link.source}"
    for name, basis in get_profile_origins(job.profile):
        yield f"profile {name}: {basis}"


def get_profile_origins(profile: Profile) -> list[tuple[str, str]]:
    """Return the name and data origin of a calibration profile and of each of its parents."""
    remaining_text = profile.basis
    bases = []
    for name in (profile.name, *reversed(profile.bases)):
        # A derived profile appends its name and basis to its parent's.
        remaining_text, _, basis = remaining_text.rpartition(f"; {name}: ")
        bases.append((name, basis))
    return bases


def _format_grouped_gemm(job: ScheduledPlan) -> list[str]:
    """Cite the benchmarks of the experts' grouped GEMM, unless it runs dense GEMMs in a loop."""
    name = job.profile.moe.grouped_gemm
    source = grouped_source(job.cluster.device, name)
    return [f"grouped GEMM {name}, {source}"] if source else []


def _format_profile_parameters(result: Prediction) -> list[str]:
    """List the calibration profile's parameters for the software stack and the site."""
    profile = result.job.profile
    is_listed = {"rollout": result.rollout, "sites": result.plan.cluster.sites}
    return [
        f"{name} = {format_quantity(profile.parameters[name], parameter.unit)}: {parameter.meaning}"
        for name, parameter in slowdown_parameters().items()
        if profile.is_layered and is_listed.get(parameter.needs, True)
    ]


def _format_blind_tests() -> list[str]:
    """State the size of each blind test, and its errors."""
    return [
        f"blind test of version {test.version}: {test.num_runs} runs in {test.num_tables} published"
        f" tables, typically {test.step_error:.0%} off;"
        f" {test.slower_share:.0%} of the runs were slower than predicted"
        for test in BLIND_TESTS
    ]


def _format_unknowns(result: Prediction) -> list[str]:
    """Cite the ends of each unknown in the step time's interval."""
    unknowns = load_table().unknowns
    effects = get_uncertainty(result).rank(result.step_time_s)
    return [f"interval, {effect.title}: {unknowns[effect.name].source}" for effect in effects]
