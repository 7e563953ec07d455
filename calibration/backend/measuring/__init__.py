"""Record what the ranks of a run do, and report it.

Start with `measurement.py`, which combines the ranks' reports into a `TrainingMeasurement`. On a
rank, `dispatch_recorder.py` counts communication, FLOPs and tensor memory, and `step_profiler.py`
records a timeline. `execution_report.py` and `trace_overlay.py` write the text report and the
Chrome trace.
"""
