"""Name the plans of one question, and check that they train the same job."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from math import isclose
from pathlib import Path

from rehearsal.parsing.name_matching import join_names
from rehearsal.simulator.analyses.learn_command import UNSAVED
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.reporting.labels import plan_name
from rehearsal.simulator.output.reporting.plan_names import name_by_differences
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.training_run.run_cost import count_run_steps
from rehearsal.units import Ratio

_MAX_SIZE_GAP: Ratio = 0.01  # padding of the vocabulary, or a last step that is not full
_UNSAFE_IN_FILE_NAME = re.compile(r"[^\w ,.+()-]+")
_MAX_STEM_LENGTH = 60
_TRAINING_KEYS = ("objective", "precision", "optimizer")


def name_listed_plans(plans: Sequence[Plan], sources: Sequence[object] = ()) -> list[str]:
    """Return distinct names: the titles or models, else the files, else how the plans differ.

    Args:
        sources: What each plan was loaded from. Only paths give a name.
    """
    paths = [os.fspath(each) for each in sources if isinstance(each, str | os.PathLike)]
    stems = [Path(path).stem for path in paths] if len(paths) == len(plans) else []
    stem_by_index = dict(enumerate(stems))
    titles = [plan.title or stem_by_index.get(index, "") for index, plan in enumerate(plans)]
    own_names = [*map(plan_name, plans)]
    # Beside a title, the model that all offers share would be a poor name.
    is_mixed = len({bool(plan.title) for plan in plans}) > 1
    for names in ([] if is_mixed else own_names, titles, stems, paths, own_names):
        if all(names) and len({*names}) == len(plans):
            return names
    return name_by_differences(plans)


def name_plan_file(name: str) -> str:
    """Return a file's name for a plan without one. Loaded from it, the plan keeps a plain name."""
    stem = _UNSAFE_IN_FILE_NAME.sub("-", name)[:_MAX_STEM_LENGTH].strip(" .-")
    return f"{stem}.toml" if stem else UNSAVED.path


def warn_of_other_jobs(plans: Mapping[str, Plan]) -> Finding | None:
    """Say in what the jobs of some named plans differ; None if only clusters and layouts do."""
    jobs = {name: _describe_job(plan) for name, plan in plans.items()}
    details = []
    for aspect in next(iter(jobs.values())):
        values = {name: job[aspect] for name, job in jobs.items()}
        first, _ = next(iter(values.values()))
        if all(_is_same(first, value) for value, _ in values.values()):
            continue
        names_by_text: dict[str, list[str]] = {}
        for name, (_, text) in values.items():
            names_by_text.setdefault(text, []).append(name)
        groups = (f"{text} for {join_names(names, 'and')}" for text, names in names_by_text.items())
        details.append(f"{aspect}: {'; '.join(groups)}")
    if not details:
        return None
    return Finding("caution", "the plans train different jobs", details=tuple(details))


def _is_same(first: object, second: object) -> bool:
    if isinstance(first, int) and isinstance(second, int):
        return isclose(first, second, rel_tol=_MAX_SIZE_GAP)
    return first == second


def _describe_job(plan: Plan) -> dict[str, tuple[object, str]]:
    """Return what decides the result of a plan's training, each as a value and in words."""
    resolved = freeze_plan(plan)
    model = resolved.built_model
    size = model.total_parameters
    batch = plan.batch.global_
    length = model.tokens_per_sample
    job: dict[str, tuple[object, str]] = {
        "parameters": (size, f"{size:,}"),
        "frozen parameters": (model.frozen_parameters, f"{model.frozen_parameters:,}"),
        "sequence length": (int(length), f"{length:,.0f}"),
        "global batch": (batch, f"{batch:,}"),
        "length of the run": (None, "none"),
    }
    if resolved.has_run_budget:
        samples = count_run_steps(resolved) * batch
        is_text = model.shape is not None and not plan.rollout
        amount = int(samples * length) if is_text else samples
        unit = "tokens" if is_text else "samples"
        job["length of the run"] = amount, f"{float(f'{amount:.3g}'):,.0f} {unit}"
    for key in _TRAINING_KEYS:
        value = getattr(plan.training, key)
        job[key] = value, str(value)
    return job
