"""Render a prediction beside its baseline as HTML. All text is escaped here."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Iterable
from html import escape
from importlib.resources import files

from rehearsal.simulator.analyses.exploring.figures import Figures, Headline
from rehearsal.simulator.output.findings.as_html import render_findings
from rehearsal.simulator.output.html_page.html_elements import render_paragraph
from rehearsal.simulator.output.reporting.labels import MIN_VISIBLE_FRACTION
from rehearsal.simulator.output.reporting.plan_names import name_scheme
from rehearsal.simulator.prediction.workers.record_workers import shows_workers
from rehearsal.units import Seconds, format_quantity

_MIN_SHOWN_CHANGE = 0.005  # smaller ones would round to 0 %


def render_style() -> str:
    """Render the style sheet of the panel."""
    return f"<style>{files(__package__).joinpath('panel.css').read_text('utf-8')}</style>"


def render_messages(lines: Iterable[str], css_class: str) -> str:
    """Render lines of plain text as a notice, or nothing if there are none."""
    return _render_notice("".join(map(render_paragraph, lines)), css_class)


def _render_notice(content: str, css_class: str) -> str:
    role = "alert" if css_class == "error" else "status"
    return content and f'<div class="notice {css_class}" role="{role}">{content}</div>'


def render_comparison(current: Figures, baseline: Figures) -> str:
    """Render the headline figures, the breakdown of the step and the jobs' descriptions."""
    headlines = "".join(
        _render_headline(label, headline, baseline.headlines[label])
        for label, headline in current.headlines.items()
    )
    warnings = _render_notice(render_findings(current.warnings), "warning")
    return (
        f'<dl class="headlines">{headlines}</dl>{warnings}'
        f'<div class="tables">{_render_facts(current, baseline)}'
        f"{_render_breakdown(current, baseline)}</div>"
    )


def _render_headline(label: str, current: Headline, baseline: Headline) -> str:
    change = ""
    if current.value and baseline.value:
        ratio = current.value / baseline.value
        if abs(ratio - 1) >= _MIN_SHOWN_CHANGE:
            text = f"{ratio:,.1f}×" if ratio >= 2 else f"{ratio - 1:+.0%}"
            change = f' <span class="{"worse" if ratio > 1 else "better"}">{text}</span>'
    css_class = "worse" if current.is_alarming else ""
    return (
        f'<div><dt>{escape(label)}</dt><dd><b class="{css_class}">'
        f"{escape(current.text)}</b>{change}<small>{escape(current.detail)}</small>"
        f'<small title="{escape(baseline.detail)}">baseline: {escape(baseline.text)}</small>'
        "</dd></div>"
    )


def _render_facts(current: Figures, baseline: Figures) -> str:
    rows = []
    for label in {**baseline.facts, **current.facts}:
        old = baseline.facts.get(label, "–")
        new = current.facts.get(label, "–")
        cells = f'<td colspan="2">{escape(new)}</td>'
        if new != old:
            cells = f"<td><b>{escape(new)}</b></td><td>{escape(old)}</td>"
        rows.append(f'<tr><th scope="row">{escape(label)}</th>{cells}</tr>')
    headings = ("job", "current", "baseline, if different")
    return _render_table("facts", headings, rows)


def _render_breakdown(current: Figures, baseline: Figures) -> str:
    longest = max(*current.breakdown.values(), *baseline.breakdown.values())
    rows = []
    for label in {**baseline.breakdown, **current.breakdown}:
        times = [figures.breakdown.get(label, 0.0) for figures in (current, baseline)]
        if max(times) < MIN_VISIBLE_FRACTION * longest:
            continue
        cells = "".join(f"<td>{_format_time(time)}</td>" for time in times)
        bars = "".join(f'<i style="width:{max(time, 0) / longest:.1%}"></i>' for time in times)
        rows.append(
            f'<tr><th scope="row">{escape(label)}</th>{cells}'
            f'<td class="bars" aria-hidden="true">{bars}</td></tr>'
        )
    return _render_table("breakdown", ("one step", "current", "baseline", ""), rows)


def _format_time(time: Seconds) -> str:
    return format_quantity(time, "s") if time > 0 else "–"


def _render_table(css_class: str, headings: Iterable[str], rows: Iterable[str]) -> str:
    header = "".join(f'<th scope="col">{heading}</th>' for heading in headings)
    return (
        f'<table class="{css_class}"><thead><tr>{header}</tr></thead>'
        f"<tbody>{''.join(rows)}</tbody></table>"
    )


def render_workers(current: Figures, baseline: Figures) -> str:
    """Render the workers of both plans on one time axis; nothing if they would all be alike."""
    results = {"current": current.result}
    if baseline.plan != current.plan:
        results["baseline"] = baseline.result
    if not any(map(shows_workers, results.values())):
        return ""
    if any(result.rollout for result in results.values()):
        return ""
    from rehearsal.simulator.output.plot.style import figure_to_svg  # noqa: PLC0415 - matplotlib is heavy
    from rehearsal.simulator.output.plot.timeline import plot_timeline  # noqa: PLC0415 - matplotlib is heavy

    panels = {f"{name}, {name_scheme(each.plan)}": each for name, each in results.items()}
    # As an image, the figure's style sheet and ids stay out of the notebook's page.
    data = b64encode(figure_to_svg(plot_timeline(panels)).encode()).decode()
    description = "The steps, waits and messages of the workers"
    return f'<img class="workers" alt="{description}" src="data:image/svg+xml;base64,{data}">'
