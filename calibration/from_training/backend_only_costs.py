"""Keep the cost of the backend's eager kernels and Python code out of other jobs.

A run on the real backend shows the site's GPUs and links, and so do its GEMMs and attention. Its
element-wise kernels, optimizer and host time are those of eager PyTorch, which a production library
replaces.
"""

from __future__ import annotations

from collections.abc import Sequence

from rehearsal.calibration.from_training.job_faults import move_to_measured_workloads
from rehearsal.calibration.from_training.parameter_fit import ParameterFit
from rehearsal.calibration.from_training.responses import Response
from rehearsal.simulator.prediction.stored_measurements import MeasuredPlan

_EAGER_PARAMETERS = (
    "site.elementwise",
    "site.optimizer",
    "site.host",
    "software.grouped_gemm",  # the experts run as one torch.bmm
    "software.host_launch",
    "software.host_collective",
    "software.host_moe",
)


def limit_eager_costs(
    fit: ParameterFit, measured_plans: Sequence[MeasuredPlan], responses: Sequence[Response]
) -> ParameterFit:
    """If only the backend has run, apply what it shows of eager code to its own workloads alone."""
    if not all(measured.record.is_backend for measured in measured_plans):
        return fit
    prior_values = responses[0].prior_values
    factors = {
        name: fit.values[name] / prior_values[name]
        for name in _EAGER_PARAMETERS
        if fit.values.get(name, prior_values[name]) != prior_values[name]
    }
    return move_to_measured_workloads(fit, factors, responses) if factors else fit
