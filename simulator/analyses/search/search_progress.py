"""The progress line of a search, which names the best layout so far."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from rehearsal.simulator.analyses.limits import is_within_limits
from rehearsal.simulator.analyses.search.layout_evaluation import (
    fits_with_error_margin,
    is_estimate,
    is_launchable,
    objective_sort_key,
    step_time,
)
from rehearsal.simulator.analyses.search.layout_formatting import format_parallel_sizes
from rehearsal.simulator.analyses.search.layout_optimizer import SearchState
from rehearsal.simulator.analyses.search.parallel_layout import Layout
from rehearsal.simulator.analyses.search.request import SearchRequest
from rehearsal.simulator.output.reporting.labels import pluralize
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.simulator.process.progress import Progress
from rehearsal.units import format_quantity


class SearchProgress:
    """Shows a line such as `searching [00:03, best so far TP 8 x PP 4 x DP 2, 19.6 s; …]`.

    Fields:
        num_done: The node counts that have been searched.
    """

    def __init__(self, request: SearchRequest, progress: Progress) -> None:
        self._request = request
        self._progress = progress
        self.num_done = 0

    def show(self, state: SearchState, current: Layout | None = None) -> None:
        """Show the best of the layouts so far, and the one that is being predicted."""
        if not self._progress.is_shown:
            return
        parts = [self._describe_best(state), f"{pluralize(len(state.points), 'layout')} predicted"]
        if current:
            parts.append(f"now {format_parallel_sizes(current)}")
        self._progress.update(self.num_done, "; ".join(parts))

    def _describe_best(self, state: SearchState) -> str:
        request = self._request
        points = {**state.known, **state.points}
        layouts = sorted(points, key=lambda layout: objective_sort_key(points[layout], request))
        best = next((layout for layout in layouts if self._may_win(points[layout])), None)
        if best is None:
            return "none within the limits yet" if request.limits else "none fits yet"
        text = f"best so far {format_parallel_sizes(best)}"
        if is_estimate(points[best]):  # whose times are never shown
            return text
        return f"{text}, {format_quantity(step_time(points[best]), 's')} per step"

    def _may_win(self, point: SweepPoint) -> bool:
        request = self._request
        return (
            fits_with_error_margin(point, request)
            and is_within_limits(point, request.limits)
            and is_launchable(point, request)
        )


@contextmanager
def show_search_progress(request: SearchRequest) -> Iterator[SearchProgress]:
    """Show the progress of a search, with a bar if it has several node counts."""
    num_counts = len(request.nodes)
    bar = Progress("node counts", num_counts) if num_counts > 1 else Progress("searching", 0)
    with bar, bar.ticking():
        yield SearchProgress(request, bar)
