"""Generate docs/api.md from the signatures and docstrings of the public API."""

from __future__ import annotations

import argparse
import inspect
import re
from collections.abc import Iterator
from dataclasses import is_dataclass
from functools import cached_property
from importlib import import_module
from typing import Any

import click

import rehearsal
from rehearsal.simulator.analyses.comparing.comparison_study import ComparisonStudy
from rehearsal.simulator.analyses.learning import Learning
from rehearsal.simulator.analyses.scaling import CollectiveScaling, ScalingStudy
from rehearsal.simulator.analyses.scaling.thresholds.record import Threshold
from rehearsal.simulator.analyses.search import HardwareSearch
from rehearsal.simulator.analyses.traces.trace_comparison import TraceComparison
from rehearsal.simulator.findings import Effect
from rehearsal.simulator.interop.importing.imported_plan import Imported
from rehearsal.simulator.output.findings.collection import Findings
from rehearsal.simulator.output.reporting.benchmark_prediction import BenchmarkPrediction
from rehearsal.simulator.output.reporting.catalogue_listing import Catalog
from rehearsal.simulator.prediction.assumptions.record import Assumption
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.prediction.workers.worker_timeline import (
    WorkerCollective,
    WorkerMessage,
    WorkerSpan,
    WorkerTimeline,
)

_INTRODUCTION = """\
# Python API reference

Which functions and classes can a program use? `make regenerate` writes this page from their \
docstrings, which Python also shows:

```python
import rehearsal

help(rehearsal.simulate)
```

Start with the [Python guide](questions.md#python-and-notebooks). Import these names from \
`rehearsal`; {returned} are \
only returned by functions. A `PlanSource` is a `Plan`, a path or a dict. `Overrides` are values \
by key, or `KEY=VALUE` strings. Quantities are in SI base units (seconds, bytes, FLOPs).
"""
_RETURN_ONLY_CLASSES = (
    *(BenchmarkPrediction, Catalog, HardwareSearch, Imported, Learning, ScalingStudy),
    *(Assumption, CollectiveScaling, Effect, Findings, Threshold, TraceComparison),
    *(WorkerCollective, WorkerMessage, WorkerSpan, WorkerTimeline, ComparisonStudy),
)
# Members without an underscore that exist for the simulator's own packages.
_INTERNAL_MEMBERS = {
    *("from_text", "has_files", "has_grpc", "simulates_workers", "known_from", "from_getters"),
    *("model_post_init", "routed", "with_derived", "with_divided_states"),
    *("with_micro_batches", "with_recomputation", "written"),
    *("few_periods", "map_times"),
}
_LINE_WIDTH = 88


def api_reference() -> str:
    """Return a Markdown page of the public functions, then the public classes."""
    # Imported by name, because `calibration` is a layer above `simulator`.
    runs = import_module("rehearsal.calibration.backend.entry_points")
    executions = runs.Execution, runs.SweepExecution, runs.EmulatedExecution
    returned_classes = sorted((*_RETURN_ONLY_CLASSES, *executions), key=lambda cls: cls.__name__)
    public_members = [
        *(getattr(rehearsal, name) for name in rehearsal.__all__),
        *returned_classes,
    ]
    public_members.sort(key=lambda member: (inspect.isclass(member), member.__name__))
    links = [f"[`{member.__name__}`](#{member.__name__.lower()})" for member in public_members]
    returned = ", ".join(f"`{cls.__name__}`" for cls in returned_classes)
    markdown_blocks = [_INTRODUCTION.strip().format(returned=returned), ", ".join(links)]
    first_owners: dict[tuple[str, ...], str] = {}
    for member in public_members:
        markdown_blocks.append(f"## {member.__name__}")
        if inspect.isclass(member):
            markdown_blocks += _iter_class_blocks(member, first_owners)
        else:
            markdown_blocks += _iter_function_blocks(member)
    return "\n\n".join(markdown_blocks) + "\n"


def _iter_class_blocks(cls: type, first_owners: dict[tuple[str, ...], str]) -> Iterator[str]:
    """Describe a class. A method that an earlier class has too only links to that."""
    yield from _iter_docstring_blocks(cls)
    if cls is rehearsal.Plan:
        yield "### Plan()"
        yield from _iter_docstring_blocks(cls.__init__)
    if issubclass(cls, Prediction):  # which declares the fields of `Result`
        yield from list(_iter_docstring_blocks(Prediction))[1:]
    members: dict[str, Any] = {}
    for base in reversed(cls.__mro__):
        if base.__module__.startswith("rehearsal."):
            members |= vars(base)
    for name, member in sorted(members.items()):
        if name.startswith("_") or name in _INTERNAL_MEMBERS:
            continue
        if isinstance(member, property | cached_property):
            yield f"### {cls.__name__}.{name}"
            yield from _iter_docstring_blocks(member)
        elif inspect.isfunction(member) or isinstance(member, classmethod):
            yield f"### {cls.__name__}.{name}()"
            blocks = (*_iter_function_blocks(getattr(cls, name)),)
            owner = first_owners.setdefault(blocks, cls.__name__)
            link = f"As in [`{owner}`](#{owner.lower()}{name})."
            yield from blocks if owner == cls.__name__ else [link]


def _iter_function_blocks(function: Any) -> Iterator[str]:
    signature = inspect.signature(function)
    parameters: list[str] = []
    for parameter in signature.parameters.values():
        has_star = any(text.startswith("*") for text in parameters)
        if parameter.kind is parameter.KEYWORD_ONLY and not has_star:
            parameters.append("*")
        if parameter.name != "self":
            parameters.append(_format_parameter(parameter))
    name = function.__name__
    return_type = signature.return_annotation
    text = f"{name}({', '.join(parameters)}) -> {return_type}"
    if len(text) > _LINE_WIDTH:
        lines = "".join(f"    {parameter_text},\n" for parameter_text in parameters)
        text = f"{name}(\n{lines}) -> {return_type}"
    yield f"```text\n{text}\n```"
    yield from _iter_docstring_blocks(function)


def _format_parameter(parameter: inspect.Parameter) -> str:
    name = str(parameter).partition(":")[0]  # with its stars
    text = f"{name}: {parameter.annotation}"
    if is_dataclass(parameter.default):
        return f"{text} = {type(parameter.default).__name__}()"
    if parameter.default is parameter.empty:
        return text
    return f"{text} = {parameter.default!r}"


def _iter_docstring_blocks(obj: object) -> Iterator[str]:
    """Convert a Google-style docstring to Markdown blocks."""
    for paragraph in (inspect.getdoc(obj) or "").split("\n\n"):
        heading, _, body = paragraph.partition("\n")
        if paragraph.startswith(">>>"):
            yield f"```pycon\n{re.sub(r' +# doctest:.*', '', paragraph)}\n```"
        elif re.fullmatch(r"\w+:", heading):
            yield heading
            yield "\n".join(map(_format_list_item, re.split(r"\n(?= {4}\S)", body)))
        else:
            yield " ".join(paragraph.split())


def _format_list_item(text: str) -> str:
    line = " ".join(text.split())
    return "* " + re.sub(r"^([\w, ]+):", r"`\1`:", line)


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__).parse_args()
    click.echo(api_reference(), nl=False)
