"""The verdict of a sweep on perfect GPUs and links does not depend on how fast Python runs."""

import pytest

from rehearsal import load_example, simulate, validate
from rehearsal.calibration.backend.execution_options import ExecutionOptions
from rehearsal.calibration.backend.runner import predict_for_backend
from tests.calibration.backend.manual_sweeps import list_manual_sweeps
from tests.calibration.from_training.made_up_backend import Site, use_site

SMALL_PASSES = {"micro": 2, "sequence_length": 2048}


def sweep_on(monkeypatch, host_slowdown, plan, over):
    use_site(monkeypatch, Site(has_profiler=False, host_slowdown=host_slowdown))
    return validate(plan, device="cuda", over=over).details


@pytest.mark.parametrize("host_slowdown", [1.3, 0.7])
@pytest.mark.parametrize("index", [0, 1])
def test_every_pair_of_the_manuals_sweeps_is_confirmed(monkeypatch, index, host_slowdown):
    result = sweep_on(monkeypatch, host_slowdown, *list_manual_sweeps()[index])
    assert result.verdict == "confirmed"
    assert 0 < max(abs(point.error) for point in result.points) < 0.1


@pytest.mark.parametrize("host_slowdown", [1.3, 0.7])
def test_pairs_with_a_launch_bound_point_are_not_checked(monkeypatch, host_slowdown):
    plan = load_example("llama-480m-validation").replace(SMALL_PASSES | {"gpus": 2})
    result = sweep_on(monkeypatch, host_slowdown, plan, {"parallelism": "data,pipeline,tensor"})
    assert abs(result.points[2].error) > 0.2
    assert result.verdict == "not checked"
    assert result.unchecked_pairs == dict.fromkeys([(0, 2), (1, 2)], "a point is launch-bound")
    assert "row 3: launch-bound" in result.text()


def test_the_order_of_a_launch_bound_pair_is_no_failure(monkeypatch):
    plan = load_example("llama-480m-validation").replace(SMALL_PASSES)
    over = {("gpus", "tensor"): [(1, 1), (8, 8)]}
    result = sweep_on(monkeypatch, 0.2, plan, over)
    one, eight = result.points
    assert one.predicted_s < eight.predicted_s
    assert one.measured_s > eight.measured_s
    assert result.reversed_pairs == []


def count_waits(result):
    return sum(op.blocks_host for op in result.job.workload.ops)


def test_pytorch_alone_does_not_wait_between_micro_batches():
    plan = load_example("llama-480m-validation").replace(SMALL_PASSES | {"gpus": 2, "zero": 3})
    result = predict_for_backend(plan, ExecutionOptions(device="cuda"))
    assert count_waits(result) == 1  # for the gradient norm
    assert result.step_time_s == pytest.approx(0.175, rel=0.02)


@pytest.mark.parametrize("library", ["hf-ddp", "megatron-lm"])
def test_a_library_that_checks_each_loss_waits_for_it(library):
    changes = SMALL_PASSES | {"gpus": 2, "global": 8, "library": library}
    assert count_waits(simulate(load_example("llama-480m-validation").replace(changes))) == 3
