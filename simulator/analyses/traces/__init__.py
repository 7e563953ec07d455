"""Compare a profiler trace with the prediction for the same plan."""

from rehearsal.simulator.analyses.traces.trace_comparison import TraceComparison

__all__ = ["TraceComparison"]
