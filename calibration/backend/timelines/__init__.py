"""Measure the `WorkerTimeline` of a run, for `validate --plot-timeline` and `--trace`.

Each process fills an `ActivityLog` with what it can see alone. Who has waited for whom follows only
from the logs of all processes, so the timeline is built after the run.

Start with `activity_log.py`. `relaxed_timeline.py` joins the logs of independent workers, and
`synchronous_timeline.py` those of a synchronous job. Both draw their rows with `row_spans.py`.
`gpu_clock.py` has the times of a GPU.
"""
