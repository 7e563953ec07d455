"""The points of a scaling sweep, which its report and plot present."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from operator import attrgetter

from rehearsal.simulator.analyses.efficiency_baselines import Baselines, FindBaseline
from rehearsal.simulator.analyses.learn_command import UNSAVED, PlanOrigin, build_learn_command
from rehearsal.simulator.analyses.named_variants import expand_variant
from rehearsal.simulator.analyses.one_node_baseline import predict_on_one_node
from rehearsal.simulator.analyses.scaling.thresholds.record import CurveScan
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.findings.as_text import describe_finding
from rehearsal.simulator.output.reporting.labels import plan_name
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.results.prediction import Engine
from rehearsal.simulator.prediction.sweeping.methods import PredictionMethod
from rehearsal.simulator.prediction.sweeping.points import SweepPoint, are_comparable


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class ScalingData:
    """The content of a `Scaling`, which documents the fields and adds the output formats."""

    plan: Plan
    keys: tuple[str, ...]
    engine: Engine
    is_weak: bool
    points: tuple[SweepPoint, ...]
    is_interrupted: bool = False
    key_groups: tuple[tuple[str, ...], ...] = ()
    shows_energy: bool = False
    quantity: str | None = None
    limits: Mapping[str, float] = field(default_factory=dict)
    _notes: tuple[Finding, ...] = ()
    _origin: PlanOrigin = UNSAVED
    _name: str = ""  # distinct among the plans of a study
    _method: PredictionMethod = "event"
    # In a study, the points of all plans that are layouts of this job, if there are others.
    _peers: tuple[SweepPoint, ...] = ()
    # By the number of plans in the table, since the first plan of a study also holds the study's.
    _scans: dict[int, tuple[CurveScan, ...]] = field(default_factory=dict)

    @property
    def name(self) -> str:
        """What a table of several plans calls this one."""
        return self._name or plan_name(self.plan)

    @property
    def notes(self) -> tuple[str, ...]:
        """Descriptions of other keys that the sweep adjusted, and of what its plans assume."""
        return tuple(map(describe_finding, self._notes))

    @property
    def changed_keys(self) -> set[str]:
        """The swept keys, and those that named variants set."""
        return {key for point in self.points for key in expand_variant(point.settings)}

    @property
    def learn_command(self) -> str | None:
        """The command that compares the swept schemes' time to a loss, if a relaxed one is fastest.

        It has the fastest point's other settings. Save a plan that has no file as `PLAN.toml`.
        """
        rate = "throughput" if are_comparable(self.points, on_any_size=True) else "flop_per_s"
        feasible = [point for point in self.points if point.is_feasible]
        ranked = sorted(feasible, key=attrgetter(f"measures.{rate}"), reverse=True)
        plans = [point.plan for point in ranked if point.plan]
        return build_learn_command(self._origin, self.plan, plans[0], plans[1:]) if plans else None


def build_baselines(
    scalings: Sequence[ScalingData], one_node: FindBaseline = predict_on_one_node
) -> Baselines:
    """Return the baselines of the points of some sweeps; `one_node` is as for `Baselines`."""
    peers = [scaling._peers or scaling.points for scaling in scalings]  # noqa: SLF001 - hidden from users
    return Baselines(*(scaling.points for scaling in scalings), peers=peers, one_node=one_node)


def get_scans(scalings: Sequence[ScalingData]) -> tuple[CurveScan, ...]:
    """Return the thresholds of each curve of one sweep, or of the same sweep of several plans."""
    return scalings[0]._scans.get(len(scalings), ())  # noqa: SLF001 - hidden from users
