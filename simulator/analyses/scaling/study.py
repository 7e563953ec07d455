"""Several plans over the same ranges of keys: one table, one picture."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from typing_extensions import override

from rehearsal.simulator.analyses.scaling.curve import Scaling, name_of
from rehearsal.simulator.analyses.scaling.sweep import Over, scale
from rehearsal.simulator.output.reporting.frames import Tabular
from rehearsal.simulator.output.reporting.plain import csv_text
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.results.prediction import Engine
from rehearsal.simulator.version import SCHEMA_VERSION

if TYPE_CHECKING:
    from matplotlib.figure import Figure


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class Study(Tabular):
    """Scaling curves of several plans, each relative to a point of its own.

    Fields:
        scalings: of each plan, in the order asked for; the last may be interrupted.
    """

    scalings: tuple[Scaling, ...]

    @property
    def is_interrupted(self) -> bool:
        """Whether points are missing because somebody stopped it."""
        return any(scaling.is_interrupted for scaling in self.scalings)

    @property
    @override
    def rows(self) -> list[dict[str, Any]]:
        """One flat row a point, the plan's name first; else as of a `Scaling`."""
        return [
            {"plan": name_of(scaling.plan), **row}
            for scaling in self.scalings
            for row in scaling.rows
        ]

    def text(self) -> str:
        """Heading, notes, table and answer of each plan."""
        return "\n\n\n".join(scaling.text() for scaling in self.scalings)

    def to_csv(self) -> str:
        """All rows under their names; empty where nothing was predicted."""
        return csv_text(self.rows)

    def to_json(self) -> dict[str, Any]:
        """Plain data, every number in SI base units."""
        return {
            "schema_version": SCHEMA_VERSION,
            "is_interrupted": self.is_interrupted,
            "scalings": [scaling.to_json() for scaling in self.scalings],
        }

    def plot(self, path: str | os.PathLike[str] | None = None) -> Figure:
        """Small multiples as a matplotlib figure, written to `path` if given.

        Raises:
            UnknownFormat: the suffix of `path` is none that is written.
        """
        from rehearsal.simulator.analyses.scaling.panels import draw  # noqa: PLC0415 - same
        from rehearsal.simulator.output.plot.style import finished  # noqa: PLC0415 - matplotlib is heavy

        return finished(lambda: draw(self), path)

    @override
    def __repr__(self) -> str:
        """One line; `text()` is the whole table."""
        names = ", ".join(name_of(scaling.plan) for scaling in self.scalings)
        return f"<Study: {names}, {len(self.rows)} points>"

    def _repr_html_(self) -> str:
        """Tables and answers for a notebook."""
        return "".join(scaling._repr_html_() for scaling in self.scalings)


def study(  # noqa: PLR0913 - as `scale`
    plans: Iterable[Plan],
    over: Over,
    engine: Engine = "analytical",
    *,
    weak: bool = False,
    on: str | None = None,
    fresh: bool = False,
    keep: Callable[[Study], None] | None = None,
) -> Study:
    """Scaling of each plan over the same keys.

    Args:
        plans: where the other values come from.
        over: dotted keys and the values to try; the last key varies fastest.
        engine: as for `simulate`.
        weak: let the batch grow with the devices.
        keep: is given what is finished after each point.
        on, fresh: as for `scale`.

    Raises:
        PlanError: a key that a plan does not have, or one without values.
        NoCluster: nobody answers at `on`.

    >>> study([alexnet, resnet], {"cluster.nodes": [1, 8]})  # doctest: +SKIP
    """
    scalings: list[Scaling] = []

    def keep_all(last: Scaling) -> None:
        if keep:
            keep(Study(scalings=(*scalings, last)))

    for plan in plans:
        scalings.append(scale(plan, over, engine, weak=weak, on=on, fresh=fresh, keep=keep_all))
        if scalings[-1].is_interrupted:
            break
    return Study(scalings=tuple(scalings))
