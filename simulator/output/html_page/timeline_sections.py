"""Render the timelines of the HTML report as scrollable inline SVGs."""

# ruff: noqa: PLC0415 - a notebook's summary loads this package, and needs no Matplotlib or NumPy

from __future__ import annotations

from rehearsal.simulator.output.html_page.document import prefix_ids
from rehearsal.simulator.output.html_page.html_elements import render_paragraph, render_section
from rehearsal.simulator.planning.hardware.node_devices import has_equal_steps
from rehearsal.simulator.prediction.results.prediction import Prediction


def render_timelines(result: Prediction) -> str:
    """Render the workers over a few periods, if they differ, and then the ops of one step."""
    from rehearsal.simulator.prediction.workers.record_workers import shows_workers

    if result.rollout:
        caption = "Timeline of the trainer and the generators. Numbers are RL steps."
        return _render_figure("Timeline", caption, result)
    subject = "one step" if has_equal_steps(result.plan) else "one worker's local step"
    caption = (
        f"Timeline of {subject}, one row per pipeline stage. Numbers are micro-batches. "
        "Blocking collectives are drawn as part of their pass."
    )
    step = _render_figure("Timeline", caption, result, worker=0)
    if not shows_workers(result):
        return step
    caption = "The first steps of the workers, with their waits and messages. Numbers are steps."
    return _render_figure("Workers", caption, result) + step


def _render_figure(
    heading: str, caption: str, result: Prediction, worker: int | None = None
) -> str:
    from rehearsal.simulator.output.plot.style import figure_to_svg
    from rehearsal.simulator.output.plot.timeline import plot_timeline

    figure = plot_timeline(result, worker=worker)
    figure.suptitle("")  # the page has its own
    aria_attributes = f'role="group" aria-label="{caption}" tabindex="0"'
    svg = prefix_ids(figure_to_svg(figure), heading.lower())
    figure_html = f"<figure {aria_attributes}>{svg}</figure>"
    return render_section(heading, render_paragraph(caption), figure_html)
