"""What `simulate` returns for a collective benchmark or a similarity search."""

# ruff: noqa: PLC0415 - each kind of plan needs only its own modules

from __future__ import annotations

import os
from dataclasses import asdict, dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from typing_extensions import override

from rehearsal.simulator.findings import Finding, merge_findings
from rehearsal.simulator.output.findings.as_text import describe_finding
from rehearsal.simulator.output.findings.collection import Findings
from rehearsal.simulator.output.reporting.plan_notes import (
    list_unused_key_findings,
)
from rehearsal.simulator.prediction.assumptions.collectives import add_collective_effects
from rehearsal.simulator.prediction.assumptions.listing import list_link_assumptions
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.unused_keys import find_unused_keys_with

if TYPE_CHECKING:
    from rehearsal.simulator.prediction.similarity_search.plan import SimilaritySearchPlan


@dataclass(frozen=True, slots=True, eq=False, repr=False)
class BenchmarkPrediction:
    """Result of `simulate` for a plan with `[collective]` or `[similarity_search]`.

    Fields:
        plan: the plan.
        prediction: the figures, such as `time_s` and `busbw` of a collective, or `query_time_s`
            and `fits` of a similarity search.
    """

    plan: CollectivePlan | SimilaritySearchPlan
    prediction: Any
    _unused_keys: tuple[Finding, ...]
    _seed: int

    @property
    def findings(self) -> Findings:
        """Every warning, assumption and next step as a record; predicted when read."""
        if isinstance(self.plan, CollectivePlan):
            from rehearsal.simulator.output.reporting.collective import (
                list_collective_report_findings,
            )

            findings = list_collective_report_findings(self.prediction)
        else:
            from rehearsal.simulator.output.reporting.similarity_search import (
                list_similarity_search_findings,
            )

            findings = list_similarity_search_findings(self.prediction)
        return Findings(merge_findings([*self._unused_keys, *findings]))

    @property
    def notes(self) -> tuple[str, ...]:
        """The keys that have no effect."""
        return tuple(map(describe_finding, self._unused_keys))

    def text(self, *, explain: bool = False) -> str:
        """Return the report that `simulate` prints; `explain` adds a collective's details."""
        if isinstance(self.plan, CollectivePlan):
            from rehearsal.simulator.output.reporting.collective import format_collective_report

            return format_collective_report(self.prediction, self.findings, explain=explain)
        from rehearsal.simulator.output.reporting.similarity_search import (
            format_similarity_search_report,
        )

        return format_similarity_search_report(self.prediction, self.findings)

    def to_json(self) -> dict[str, Any]:
        """Return the result as JSON-serializable data, in SI base units."""
        from rehearsal.simulator.output.reporting.collective import rank_collective_unknowns
        from rehearsal.simulator.output.reporting.plausibility_warnings import (
            list_collective_findings,
        )

        content = {**self.prediction.to_json(), "notes": [*self.notes]}
        if isinstance(self.plan, CollectivePlan):
            content["notes"] += map(describe_finding, list_collective_findings(self.prediction))
            ranking = rank_collective_unknowns(self.prediction, self.prediction.uncertainty)
            content |= ranking.to_json()
            listed = list_link_assumptions(self.plan)
            assumptions = add_collective_effects(self.plan, self.prediction.time_s, listed)
            content["assumptions"] = [*map(asdict, assumptions)]
        return content | {"findings": self.findings.to_json()}

    def plot_network(self, path: str | os.PathLike[str] | None = None) -> Any:
        """Plot a collective's load on each link, and save it to `path` if given.

        Raises:
            NoNetwork: the plan has no topology graph.
        """
        from rehearsal.simulator.output.plot.network_plot import NoNetwork, plot_network

        if not isinstance(self.plan, CollectivePlan):
            raise NoNetwork("a similarity search has no network to plot")
        network = self.prediction.network
        utilization = network.utilization(self.prediction.time_s) if network else None
        return plot_network(self.plan, path, utilization=utilization, seed=self._seed)

    @override
    def __repr__(self) -> str:
        return self.text()


def predict_benchmark(
    plan: CollectivePlan | SimilaritySearchPlan, seed: int
) -> BenchmarkPrediction:
    """Predict a collective benchmark or a similarity search."""
    predict: Any
    if isinstance(plan, CollectivePlan):
        from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective

        predict = partial(predict_collective, seed=seed)
    else:
        from rehearsal.simulator.prediction.similarity_search.search_prediction import (
            predict_search,
        )

        predict = predict_search
    prediction = predict(plan)
    unused_keys = find_unused_keys_with(plan, lambda variant: predict(variant).to_json())
    return BenchmarkPrediction(plan, prediction, tuple(list_unused_key_findings(unused_keys)), seed)
