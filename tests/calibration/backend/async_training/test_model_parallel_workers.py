"""Asynchronous schemes with model-parallel workers, and quantized DiLoCo payloads.

A sharded worker must learn what the same worker learns on one device.
"""

import pytest

torch = pytest.importorskip("torch")

from rehearsal import simulate  # noqa: E402
from rehearsal.calibration.backend.async_training.worker_plans import build_local_plan  # noqa: E402
from rehearsal.calibration.backend.execution_options import ExecutionOptions  # noqa: E402
from rehearsal.calibration.backend.measuring.measurement import aggregate_reports  # noqa: E402
from rehearsal.calibration.backend.models import build_module  # noqa: E402
from rehearsal.calibration.backend.plan_support.plan_as_run import plan_for_backend  # noqa: E402
from rehearsal.calibration.backend.plan_support.plan_checks import check_runnable  # noqa: E402
from rehearsal.calibration.backend.training.training_task import build_task  # noqa: E402
from rehearsal.calibration.backend.validating.validation import ExecutionComparison  # noqa: E402
from rehearsal.simulator.prediction.freeze import freeze_plan  # noqa: E402
from rehearsal.simulator.prediction.step.job import build_job  # noqa: E402
from tests.calibration.backend.small_plans import GPT, LLAMA, LOCALLY_CONNECTED, MLP, make_plan  # noqa: E402
from tests.calibration.backend.timelines.timeline_law import train_async_with_law  # noqa: E402
from tests.oracles.reference_training import max_relative_error, params_to_numpy  # noqa: E402

TOLERANCE = 2e-5


def make_worker_plan(
    plan_toml,
    num_workers,
    devices_per_worker,
    scheme,
    parallelism=None,
    *,
    optimizer="momentum",
    **sync_keys,
):
    """Build a plan with one worker per node."""
    return make_plan(
        plan_toml,
        cluster__nodes=num_workers,
        cluster__gpus_per_node=devices_per_worker,
        cluster__network__link="ethernet-10",
        training__optimizer=optimizer,
        parallelism=parallelism or {},
        synchronization={"scheme": scheme, "workers": num_workers, **sync_keys},
    )


def train_and_check_communication(worlds, plan):
    """Return the workers' reports, after checking the predicted communication."""
    check_runnable(freeze_plan(plan))
    task = build_task(
        build_job(build_local_plan(freeze_plan(plan))), warm_up=2, steps=1, return_parameters=True
    )
    reports = train_async_with_law(worlds, task, freeze_plan(plan))
    measured = aggregate_reports(freeze_plan(plan), 2, reports)
    assert measured.comm_table
    assert not ExecutionComparison(
        "", simulate(plan_for_backend(plan, ExecutionOptions())), measured
    ).comm_mismatches
    return reports[: plan.world_size]


SERVERS = {"servers": 2, "dedicated_servers": True}
SERVER_CASES = {
    "downpour, tensor": (MLP, "downpour", {"tensor": 2}, {}),
    "downpour, patches": (LOCALLY_CONNECTED, "downpour", {"tensor": 2}, {}),
    "downpour, tied pipeline": (GPT, "downpour", {"pipeline": 2}, {}),
    "downpour, fsdp": (MLP, "downpour", {"zero": 3}, {"whole_variables": True}),
    "downpour, zero-1": (MLP, "downpour", {"zero": 1}, {}),
    "sandblaster, tensor": (MLP, "sandblaster", {"tensor": 2}, {"portions": 2}),
    "sandblaster, data": (MLP, "sandblaster", {}, {"portions": 2}),
}


@pytest.mark.parametrize("case", SERVER_CASES)
def test_model_parallel_worker_with_parameter_servers_learns_like_one_process(worlds, case):
    plan_toml, scheme, parallelism, sync_keys = SERVER_CASES[case]
    plan = make_worker_plan(plan_toml, 1, 2, scheme, parallelism, **SERVERS, **sync_keys)
    expected = worlds.reference_parameters(
        build_task(build_job(freeze_plan(make_plan(plan_toml))), warm_up=2, steps=1)
    )
    for report in train_and_check_communication(worlds, plan):
        assert max_relative_error(report.trained_parameters, expected) < TOLERANCE


def test_lbfgs_sharded_across_servers_learns_the_same_weights_as_torch_lbfgs(worlds):
    plan = make_worker_plan(MLP, 2, 1, "sandblaster", optimizer="lbfgs", portions=4, servers=2)
    single_process_plan = make_plan(MLP, training__optimizer="lbfgs")
    expected = worlds.reference_parameters(
        build_task(build_job(freeze_plan(single_process_plan)), warm_up=2, steps=1)
    )
    assert max_relative_error(params_to_numpy(build_module(plan.build_model())), expected) > 1e-2
    for report in train_and_check_communication(worlds, plan):
        assert max_relative_error(report.trained_parameters, expected) < 1e-4


@pytest.mark.parametrize(
    ("plan_toml", "parallelism"),
    [(LLAMA, {"zero": 3}), (MLP, {"tensor": 2}), (MLP, {"zero": 1})],
    ids=["fsdp", "tp", "zero-1"],
)
def test_sharded_diloco_workers_learn_the_same_weights_as_unsharded_workers(
    worlds, plan_toml, parallelism
):
    expected, _ = train_and_check_communication(
        worlds, make_worker_plan(plan_toml, 2, 1, "diloco", period=2)
    )
    for report in train_and_check_communication(
        worlds, make_worker_plan(plan_toml, 2, 2, "diloco", parallelism, period=2)
    ):
        assert (
            max_relative_error(report.trained_parameters, expected.trained_parameters) < TOLERANCE
        )


@pytest.mark.parametrize(("payload", "bits"), [("int8", 8), ("int4", 4)])
def test_quantized_diloco_all_reduce_sends_fewer_bits_with_bounded_weight_error(
    worlds, payload, bits
):
    """A delta is quantized twice, each time with an error of at most half a level."""
    plan = make_worker_plan(MLP, 2, 1, "diloco", period=2)
    unquantized, _ = train_and_check_communication(worlds, plan)
    worker0_report, worker1_report = train_and_check_communication(
        worlds, plan.replace({"synchronization.payload": payload})
    )
    assert (
        max_relative_error(worker0_report.trained_parameters, worker1_report.trained_parameters)
        == 0
    )
    initial = params_to_numpy(build_module(plan.build_model()))
    max_update, max_error = (
        max(abs(weights[name] - unquantized.trained_parameters[name]).max() for name in initial)
        for weights in (initial, worker0_report.trained_parameters)
    )
    assert 0 < max_error < 2 * max_update / (2 ** (bits - 1) - 1)
    # An all-to-all and an all-gather, each of all parameters and a few scales.
    payload_bytes = plan.build_model().parameters * bits / 8
    assert worker0_report.transport_bytes == pytest.approx(2 * payload_bytes, rel=0.02)
