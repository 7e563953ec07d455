"""Compare a profiler trace with the prediction for the same plan.

Start with `loader`, which reads a trace with `kineto`, `horovod_timeline` or `own_traces` and
returns a `TracedStep` (`traced_step`). `rank_matching` combines the traces of several ranks.
`trace_comparison` sets the measured components against the predicted ones.
"""

from rehearsal.simulator.analyses.traces.trace_comparison import TraceComparison

__all__ = ["TraceComparison"]
