"""Compare a profiler trace with the prediction for the same plan.

Start with `loader.py`, which reads a trace with `kineto.py`, `horovod_timeline.py` or
`own_traces.py` and returns a `TracedStep` (`traced_step.py`). `rank_matching.py` combines the
traces of several ranks. `trace_comparison.py` sets the measured components against the predicted
ones.
"""

from rehearsal.simulator.analyses.traces.trace_comparison import TraceComparison

__all__ = ["TraceComparison"]
