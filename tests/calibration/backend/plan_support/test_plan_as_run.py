"""Reports say how far the backend's job is from the plan, and what running it will cost."""

import pytest

from rehearsal import Plan, PlanError, load_example, run, simulate, validate
from rehearsal.calibration.backend import runner
from rehearsal.calibration.backend.execution_options import ExecutionOptions
from rehearsal.calibration.backend.plan_support.plan_as_run import (
    build_rank_variables,
    list_split_changes,
    plan_for_backend,
)
from rehearsal.calibration.backend.processes import gpus, plan_ranks
from rehearsal.calibration.backend.runner import predict_for_backend
from rehearsal.calibration.backend.validating.validation import (
    estimate_validation_time,
    prepare_comparison,
)
from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.prediction import get_resolved_plan
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.units import format_memory, format_quantity
from tests.calibration.backend.manual_sweeps import list_manual_sweeps
from tests.calibration.from_training.made_up_backend import Site, use_site
from tests.laws.transports.test_rdma_window import HUGE_BUFFERS
from tests.oracles.simulator_access import load_short_keys

ON_GPUS = ExecutionOptions(device="cuda")
OTHER_JOB = {"model.name": "llama3-8b", "model.layers": 2, "global": 4, "micro": 4}
OTHER_JOB |= {"library": "nemo", "device": "h100", "gpus_per_node": 1}


@pytest.fixture
def _made_up_ranks(monkeypatch):
    use_site(monkeypatch, Site(has_profiler=False))


def describe(result):
    time = format_quantity(result.step_time_s, "s")
    return f"{time} per step and a peak of {format_memory(result.memory.total)}"


def test_a_refusal_blames_the_backend_and_gives_both_jobs(monkeypatch):
    monkeypatch.setattr(runner, "require_torch", lambda: None)
    monkeypatch.setattr(gpus, "local_gpus", lambda: [gpus.GpuInfo("GPU-0", 84e9)])
    plan = load_short_keys(OTHER_JOB)
    assert simulate(plan).status == "completed"
    with pytest.raises(Infeasible, match="eager kernels") as caught:
        validate(plan, device="cuda")
    as_run = simulate(plan_for_backend(plan, ON_GPUS))
    for text in (describe(simulate(plan)), describe(as_run), "`simulate export`"):
        assert text in str(caught.value)


@pytest.mark.usefixtures("_made_up_ranks")
@pytest.mark.parametrize("command", [run, validate])
@pytest.mark.parametrize(("name", "is_far"), [("llama3-8b-8gpu", True), ("scaling-alexnet", False)])
def test_a_report_gives_both_jobs_and_points_to_export_if_they_differ(command, name, is_far):
    plan = load_example(name)
    result = command(plan, device="cuda")
    document = result.to_json()
    measured = document if command is run else document["plans"][0]["measured"]
    assert measured["jobs"]["as_written"]["step_time_s"] == simulate(plan).step_time_s
    assert measured["jobs"]["as_run"]["step_time_s"] == measured["step_time_s"]
    assert f"predicted as written    {describe(simulate(plan))}" in result.text()
    assert ("simulate export" in result.text()) == is_far


@pytest.mark.usefixtures("_made_up_ranks")
def test_a_run_sets_the_buffers_that_its_prediction_has():
    plan = load_short_keys(HUGE_BUFFERS)
    prepared = runner.prepare_execution(plan, ON_GPUS)
    variables = build_rank_variables(prepared.plan, ON_GPUS)
    assert int(variables["NCCL_BUFFSIZE"]) == prepared.predicted.plan.cluster.network.window > 2**22
    assert "NCCL_LL128_BUFFSIZE" not in variables
    assert "NCCL_BUFFSIZE" in run(plan, device="cuda").text()
    for options in (ExecutionOptions(), ExecutionOptions(device="cuda", backend="gloo")):
        assert not build_rank_variables(resolve_plan(plan_for_backend(plan, options)), options)
    with pytest.raises(PlanError, match="buffers cannot be that large"):
        runner.prepare_execution(plan.replace(window="2 GiB"), ON_GPUS)


def test_local_ranks_start_with_those_buffers(monkeypatch):
    monkeypatch.setattr(plan_ranks.LocalWorld, "__enter__", lambda world: world)
    plan = resolve_plan(plan_for_backend(load_short_keys(HUGE_BUFFERS), ON_GPUS))
    with plan_ranks.start_world(plan, ON_GPUS) as world:
        assert {slot.build_environment()["NCCL_BUFFSIZE"] for slot in world.slots} == {str(2**28)}


@pytest.mark.usefixtures("_made_up_ranks")
def test_a_long_period_gets_its_duration_and_timeout_and_no_profile(capsys):
    plan = load_example("diloco-intellect-1")
    prepared = runner.prepare_execution(plan, ON_GPUS)
    period_time = 100 * prepared.predicted.step_time_s
    assert prepared.options.timeout > 10 * period_time
    # One period each warms up, is recorded and is timed.
    assert 3 * period_time < prepared.expected_duration < 4 * period_time
    assert (
        runner.prepare_execution(plan, ExecutionOptions(device="cuda", timeout=7.0)).options.timeout
        == 7
    )
    assert "100 steps is too long to profile" in run(plan, device="cuda").text()
    assert capsys.readouterr().err.startswith("expected duration: ")


def test_the_timeout_allows_for_a_worker_behind_a_slow_link():
    keys = {"model.family": "mlp", "model.widths": [400] * 4, "precision": "fp32"}
    keys |= {"batch.global": 4, "batch.micro": 1, "scheme": "asynchronous", "servers": 1}
    keys |= {"device": "xeon-8480", "nodes": 4, "network.link": "ethernet-100"}
    keys |= {"sites.count": 2, "sites.latency": "1 ms", "sites.bandwidth": "100 kB/s"}
    keys["device_step.time"] = "2 s"
    prepared = runner.prepare_execution(Plan.from_mapping({}, keys), ExecutionOptions())
    # A remote worker's gradient must cross the link between the sites in each of its steps.
    transfer_time = 3 * 400 * 400 * 4 / 100e3
    assert prepared.predicted.step_time_s < transfer_time / 2
    assert prepared.options.timeout > 10 * transfer_time


@pytest.mark.usefixtures("_made_up_ranks")
def test_top_k_is_refused_beyond_its_indices():
    plan = load_example("llama3-8b-8gpu").replace(
        {"tensor": 1, "sequence": None, "scheme": "asynchronous", "compression": "top-k"}
    )
    with pytest.raises(PlanError, match="32-bit indices"):
        runner.prepare_execution(plan, ON_GPUS)


@pytest.mark.usefixtures("_made_up_ranks")
@pytest.mark.parametrize("device", ["l4", "rtx-4090", "h100"])
def test_the_manuals_example_fits_with_room_to_spare_and_takes_under_15_minutes(device):
    capacity = load_device(device).memory
    for plan, over in list_manual_sweeps():
        result = validate(plan.replace(device=device), device="cuda", over=over)
        comparisons = {id(each): each for each in result.details.comparisons}.values()
        assert not any(point.reason for point in result.details.points)
        assert all(each.predicted.memory.reserved < 0.9 * capacity for each in comparisons)
        assert not any(each.measured.failures for each in comparisons)
        runs = [prepare_comparison(each.written, ON_GPUS) for each in comparisons]
        assert estimate_validation_time(runs) < 15 * 60
    assert len(list_manual_sweeps()) == 2


@pytest.mark.parametrize(("micro", "is_kept"), [(1, True), (2, False)])
def test_a_run_keeps_the_predicted_stages_unless_eager_kernels_do_not_fit_with_them(micro, is_kept):
    groups = [{"device": "h100", "nodes": 2}, {"device": "a100", "nodes": 2}]
    job = {"model.name": "llama2-13b", "batch.global": 256, "batch.micro": micro}
    layout = {"library": "megatron-lm", "tensor": 2, "pipeline": 4, "balance": "time", "zero": 1}
    cluster = {"cluster.groups": groups, "gpus_per_node": 8, "link": "infiniband-hdr"}
    plan = Plan.from_mapping({}, job | layout | cluster | {"recompute": "none"})
    predicted = predict_for_backend(plan, ExecutionOptions())
    as_run = get_resolved_plan(predicted)
    planned_split = resolve_plan(plan).work_split
    assert resolve_plan(as_run.source).work_split != planned_split
    assert predicted.fits
    assert (as_run.work_split == planned_split) == is_kept
    changed_keys = [change.key for change in list_split_changes(plan, as_run)]
    assert changed_keys == ([] if is_kept else ["parallelism.stages"])
