"""Calibrate a profile on measured runs, alone or together with nccl-tests logs."""

from __future__ import annotations

import os
import tomllib
from collections.abc import Iterable, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

from rehearsal.calibration.from_run.causes import likely_causes
from rehearsal.calibration.from_run.memory import fit_memory
from rehearsal.calibration.from_run.next_run import next_run, scaled_up
from rehearsal.calibration.from_run.posterior import Run, measured_run, update
from rehearsal.calibration.from_run.profile_text import profile_name, profile_text, with_links
from rehearsal.calibration.from_run.reading import Given, read_measurement
from rehearsal.calibration.from_run.result import CalibratedStep, Calibration
from rehearsal.calibration.nccl_tests import links
from rehearsal.simulator.errors import Fault, PlanError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.intervals.calibrated import runs_on, site_variances
from rehearsal.simulator.prediction.intervals.probing import effects, link_parameters
from rehearsal.topologies.calibrated_runs import CalibratedRuns
from rehearsal.topologies.layers import Values, default_values
from rehearsal.topologies.profile_file import load_profile
from rehearsal.topologies.units import Ratio

_MATTERS: Ratio = 0.025  # standard deviation of the target's step time
_REQUEST = "the request"


def calibrate(
    runs: Iterable[tuple[Plan | str | os.PathLike[str], Given]], *, target: Plan | None = None
) -> Calibration:
    """Fit the software and site parameters of a profile to measured runs.

    The result extends the plans' own profile. If that was calibrated before, its runs
    are fitted again with the new ones; a new run replaces an old one of the same plan.

    Args:
        runs: pairs of a plan, or its path, and a measurement: a step time in seconds,
            a text such as `"4.1 s"` or `"4.1 s, 62 GiB"`, or the path of a training
            log, a profiler trace or the JSON of `simulate run`.
        target: the job to predict later, for which a next run is suggested. Default:
            the largest run on 32 times the nodes.

    Raises:
        PlanError: a measurement is unreadable or contradicts its plan, or the plans
            differ in their device or profile.

    >>> calibrate([("plan.toml", "4.1 s")]).save("site.toml")  # doctest: +SKIP
    """
    pairs = [(p if isinstance(p, Plan) else Plan.load(p), given) for p, given in runs]
    _check([plan for plan, _ in pairs], target)
    new, notes = [], []
    for plan, given in pairs:
        found = read_measurement(given, plan)
        name = f"{Path(str(given)).name}: " * (found.origin != "given")
        peaks = {"reserved": found.reserved, "used": found.used}
        new.append(measured_run(plan, found.step_time, name + found.origin, **peaks))
        notes += [name + note for note in found.notes]
    first = new[0].plan
    name = profile_name(first)
    earlier = runs_on(load_profile(name), first.build_cluster().device)
    plans = {run.record.plan for run in new}
    kept = [run for run in _stored(earlier, name) if run.record.plan not in plans]
    return _fitted([*kept, *new], target, notes)


def refit_with_links(profile: Path, logs: Sequence[Path], changes: Sequence[str]) -> Calibration:
    """Fit a calibrated profile's links to nccl-tests logs, and then its runs again.

    Otherwise a slow network would count twice: in the links and in the parameters.
    """
    with TemporaryDirectory() as folder:
        fitted, merged = Path(folder, "links.toml"), Path(folder, "merged.toml")
        links.command(logs, fitted, changes)
        merged.write_text(with_links(profile, fitted), encoding="utf-8")
        earlier = load_profile(str(profile)).calibration
        return _fitted(_stored(earlier, str(merged)), None, [])


def _fitted(runs: Sequence[Run], target: Plan | None, notes: list[str]) -> Calibration:
    first = runs[0].plan
    profile = load_profile(profile_name(first))
    start = profile.calibration.start if profile.calibration else profile.parameters
    found, memory = update(runs, start), fit_memory(runs)
    usual = {**default_values(), **start}
    values = {**usual, **found.values}
    if target is None:
        target = scaled_up(max((run.plan for run in runs), key=lambda p: p.world_size))
    steps = (
        CalibratedStep(
            run.plan.world_size,
            run.record.origin,
            run.record.step_time_s,
            before,
            after,
            tuple(likely_causes(run, before, start)),
        )
        for run, before, after in zip(runs, found.before, found.after, strict=True)
    )
    return Calibration(
        runs=tuple(steps),
        parameters=found.values,
        usual={name: usual[name] for name in found.values},
        unknown=_unknown(target, values, found.runs),
        target_gpus=target.world_size,
        next_run=next_run(target, values, found.runs),
        memory=memory.lines if memory else (),
        notes=tuple(notes),
        profile=profile_text(first, found, memory.share if memory else None),
    )


def _unknown(target: Plan, values: Values, runs: CalibratedRuns) -> tuple[str, ...]:
    """Links that no run shows, then the parameters that leave most uncertainty."""
    unseen = link_parameters(target.build_cluster()) - set(runs.names)
    parts = site_variances(effects(target, values)[1], runs)
    largest = sorted(parts, key=parts.__getitem__, reverse=True)
    matter = (name for name in largest if parts[name] > _MATTERS**2)
    return tuple(dict.fromkeys([*sorted(unseen), *matter]))


def _stored(earlier: CalibratedRuns | None, profile: str) -> list[Run]:
    """The runs that a profile keeps, to be priced with the profile of this name."""
    runs = []
    for number, record in enumerate(earlier.runs if earlier else (), start=1):
        try:
            tables = tomllib.loads(record.plan)
            plan = Plan.from_mapping(tables, {"cluster.profile": profile})
        except (tomllib.TOMLDecodeError, PlanError) as error:
            reason = str(error).partition("\n")[0]
            problem = f"the plan of stored run {number} no longer loads: {reason}"
            fault = Fault("calibration.runs", problem, "delete that run from the file")
            raise PlanError([fault], "the profile") from None
        runs.append(Run(plan, record))
    return runs


def _check(plans: Sequence[Plan], target: Plan | None) -> None:
    if not plans:
        raise PlanError([Fault("runs", "is empty", "give at least one run")], _REQUEST)
    faults: list[Fault] = []
    everything = [*plans, target] if target else plans
    if any(plan.is_run for plan in everything):
        problem = "asynchronous or heterogeneous workers have no common step time"
        remedy = "calibrate on a synchronous run on equal nodes, and use its profile"
        raise PlanError([Fault("synchronization.scheme", problem, remedy)], _REQUEST)
    named = {
        "device": {plan.build_cluster().device.name for plan in everything},
        "profile": {os.path.normpath(profile_name(plan)) for plan in plans},
    }
    for key, names in named.items():
        if len(names) > 1 and not faults:
            problem = f"differs between the plans: {', '.join(sorted(names))}"
            remedy = f"calibrate one profile for each {key}"
            faults.append(Fault(f"cluster.{key}", problem, remedy))
    if faults:
        raise PlanError(faults, _REQUEST)
