"""Self-contained HTML pages.

The page of a prediction has the summary, the time breakdown, a sensitivity chart, sliders over
precomputed variants, the timeline, peak memory and provenance. It loads no resources,
and only the sliders need JavaScript.

Start with `html_report.py`, which assembles the parts from `report_sections.py` and
`timeline_sections.py`. `notebook_summary.py` is the form for notebooks. `answer_page.py` is the
page of a sweep, a search or a comparison, and `document.py` the frame of both pages.
"""

from rehearsal.simulator.output.html_page.html_report import render_page

__all__ = ["render_page"]
