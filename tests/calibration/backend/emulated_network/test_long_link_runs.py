"""Real runs on emulated links with 100 ms of latency."""

import pytest

pytest.importorskip("torch.distributed")

from tests.calibration.backend.emulated_network.long_link_runs import KINDS, run_point
from tests.calibration.backend.timed.timed_plans import needs_emulation


@needs_emulation
@pytest.mark.parametrize("kind", [kind for kind in KINDS if not kind.startswith("wheel-")])
def test_a_step_waits_for_the_predicted_latencies(kind):
    run = run_point(kind, 0.1)
    assert run.is_comm_as_predicted
    # Latency takes four fifths of the ring's step. Load can only lengthen a step, so the upper
    # bound is wide; without Gloo's round trips in the prediction, the ring's ratio is 1.7.
    assert 0.85 < min(run.measured.step_times) / run.predicted.step_time_s < 1.5
