"""A profiler's trace beside the prediction of the same plan."""

from rehearsal.simulator.analyses.traces.beside import TraceComparison, compare_trace

__all__ = ["TraceComparison", "compare_trace"]
