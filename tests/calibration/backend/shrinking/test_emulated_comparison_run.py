"""Real runs of plans that `validate` has reduced to an emulated network."""

import pytest

pytest.importorskip("torch.distributed")

from rehearsal import Plan, validate
from rehearsal.calibration.backend.shrinking import emulated_comparison
from tests.calibration.backend.timed.timed_plans import needs_emulation


@needs_emulation
def test_reduced_runs_wait_for_a_straggler_and_send_what_was_predicted(monkeypatch):
    monkeypatch.setattr(emulated_comparison, "_LONGEST_STEP", 0.3)
    job = {"model.name": "gpt2-xl", "batch.global": 8, "batch.micro": 2, "device": "a100"}
    job |= {"nodes": 2, "stragglers": [{"share": 0.01, "slowdown": 4.0}]}
    job |= {
        "network.link": "ethernet-100",
        "training.precision": "bf16",
        "training.gradient_precision": "fp32",
    }
    job |= {"servers": 1, "dedicated_servers": True, "scheme": "parameter-server"}
    job |= {"compression": "top-k"}  # whose pushes are not whole fp32 elements
    over = {"scheme": ["parameter-server", "stale-synchronous"]}
    plan = Plan.from_mapping({}, job)
    result = validate(plan, shrink=True, network="emulated", over=over, steps=1).details
    for point in result.points:
        assert point.is_ledger_equal, point.reason
        # Load can only lengthen a step, and without the straggler it would be a quarter.
        assert point.measured_s > 0.6 * point.predicted_s
