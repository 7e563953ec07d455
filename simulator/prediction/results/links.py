"""The link utilization of a prediction. Released notebooks import this module."""

from __future__ import annotations

from rehearsal.simulator.prediction.results.prediction import Prediction, get_link_load
from rehearsal.topologies.graphs.ragged_arrays import FloatArray


def utilization(result: Prediction) -> FloatArray:
    """Return bytes ÷ (bandwidth · step time) for every link."""
    return get_link_load(result).utilization(result.step_time_s)
