"""The points and the conclusion of a scaling sweep, which its report and plot present."""

from __future__ import annotations

from dataclasses import dataclass

from rehearsal.simulator.analyses.learn_command import (
    UNSAVED,
    PlanOrigin,
    build_learn_command,
    format_step_warning,
)
from rehearsal.simulator.analyses.memory_limit import format_memory_limits
from rehearsal.simulator.analyses.run_summary import (
    format_run_conclusion,
)
from rehearsal.simulator.analyses.scaling.scaling_summary import (
    format_conclusion,
    rank_points,
)
from rehearsal.simulator.output.reporting.labels import plan_name
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.key_aliases import display_key
from rehearsal.simulator.prediction.results.prediction import Engine
from rehearsal.simulator.prediction.sweeping.points import (
    SweepPoint,
)


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class ScalingData:
    """The content of a `Scaling`, which documents the fields and adds the output formats."""

    plan: Plan
    keys: tuple[str, ...]
    engine: Engine
    is_weak: bool
    notes: tuple[str, ...]
    points: tuple[SweepPoint, ...]
    is_interrupted: bool = False
    key_groups: tuple[tuple[str, ...], ...] = ()
    shows_energy: bool = False
    _origin: PlanOrigin = UNSAVED

    @property
    def title(self) -> str:
        """Heading of the report and the plot."""
        kind = "weak scaling" if self.is_weak else "scaling"
        return f"{plan_name(self.plan)}: {kind} over {', '.join(map(display_key, self.keys))}"

    @property
    def answer(self) -> str:
        """The conclusion as text: how far each curve scales, its bottleneck, and the best runs."""
        scaling_text = format_conclusion(self.points, is_interrupted=self.is_interrupted)
        if plans := self._rank_plans():
            scaling_text = f"{scaling_text} {format_step_warning(plans[0])}".rstrip()
        outcomes = [(point.settings, point.is_feasible) for point in self.points if point.measures]
        limits = format_memory_limits(outcomes)
        return "\n".join([scaling_text, *limits, *format_run_conclusion(self.points)])

    @property
    def learn_command(self) -> str | None:
        """The command that compares the swept schemes' time to a loss, if a relaxed one is fastest.

        It has the fastest point's other settings. Save a plan that has no file as `PLAN.toml`.
        """
        plans = self._rank_plans()
        return build_learn_command(self._origin, self.plan, plans[0], plans[1:]) if plans else None

    def _rank_plans(self) -> list[Plan]:
        return [point.plan for point, _ in rank_points(self.points) if point.plan]
