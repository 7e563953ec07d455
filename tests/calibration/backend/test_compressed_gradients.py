"""Gradient compression in real runs, against a dense reference in NumPy."""

from functools import partial

import pytest

torch = pytest.importorskip("torch")

from rehearsal import simulate  # noqa: E402
from rehearsal.calibration.backend.async_training.rank_main import train_async  # noqa: E402
from rehearsal.calibration.backend.async_training.worker_plans import build_local_plan  # noqa: E402
from rehearsal.calibration.backend.compression.codecs import ErrorFeedback  # noqa: E402
from rehearsal.calibration.backend.compression.gradient_compression import PowerSgdReduction  # noqa: E402
from rehearsal.calibration.backend.compression.reductions import PendingReduction  # noqa: E402
from rehearsal.calibration.backend.measuring.measurement import aggregate_reports  # noqa: E402
from rehearsal.calibration.backend.plan_support.plan_checks import check_runnable  # noqa: E402
from rehearsal.calibration.backend.training.trainer import train  # noqa: E402
from rehearsal.calibration.backend.training.training_task import build_comm_table, build_task  # noqa: E402
from rehearsal.calibration.backend.validating.validation import ExecutionComparison  # noqa: E402
from rehearsal.simulator.prediction.freeze import freeze_plan  # noqa: E402
from rehearsal.simulator.prediction.step.job import build_job  # noqa: E402
from rehearsal.simulator.primitives.compression.codecs import ScaledSignCodec  # noqa: E402
from tests.calibration.backend.small_plans import GPT, MLP, make_plan  # noqa: E402
from tests.oracles import compressed_training  # noqa: E402
from tests.oracles.reference_training import max_relative_error  # noqa: E402

METHODS = ["fp16", "bf16", "top-k", "random-k", "sign", "one-bit", "power-sgd"]
STEPS = 3


def make_compressed_plan(method, model=MLP, sync_keys=None, **overrides):
    sync_keys = {"compression": method, **(sync_keys or {})}
    if method.endswith("-k"):
        sync_keys["compression_share"] = 0.1
    if method == "power-sgd":
        sync_keys["compression_rank"] = 2
    return make_plan(model, synchronization=sync_keys, **overrides)


def train_and_check_communication(worlds, plan):
    check_runnable(freeze_plan(plan))
    task = build_task(
        build_job(freeze_plan(plan)), warm_up=STEPS - 1, steps=0, return_parameters=True
    )
    reports = worlds.run(partial(train, task), plan.world_size)
    assert simulate(plan).ledger == build_comm_table(reports)
    return reports


def backward_order(parameters):
    return parameters[::-1]


def assert_matches_reference(reports, expected, method):
    # A cast can round the other way after a difference in the last bit of fp32.
    tolerance = {"bf16": 2e-3, "fp16": 3e-4}.get(method, 2e-5)
    for report in reports:
        assert max_relative_error(report.trained_parameters, expected) < tolerance


@pytest.mark.parametrize("method", METHODS)
def test_compressed_all_reduce_learns_the_same_weights_as_the_numpy_reference(worlds, method):
    plan = make_compressed_plan(method)
    expected = compressed_training.train_reference(plan, STEPS, backward_order)
    assert_matches_reference(train_and_check_communication(worlds, plan), expected, method)


def test_one_bit_compression_matches_the_reference_when_chunks_need_padding(worlds):
    plan = make_compressed_plan("one-bit", cluster__gpus_per_node=3, batch__global=12)
    expected = compressed_training.train_reference(plan, STEPS, backward_order)
    assert_matches_reference(train_and_check_communication(worlds, plan), expected, "one-bit")


@pytest.mark.parametrize("method", ["top-k", "one-bit"])
def test_compression_only_between_nodes_learns_the_reference_weights(worlds, method):
    sync_keys = {"compression_between_nodes": True}
    network = {"link": "ethernet-10"}
    plan = make_compressed_plan(
        method, sync_keys=sync_keys, cluster__nodes=2, cluster__network=network
    )
    expected = compressed_training.train_reference(plan, STEPS, backward_order, ranks_per_node=2)
    assert_matches_reference(train_and_check_communication(worlds, plan), expected, method)


@pytest.mark.parametrize(
    ("method", "sync_keys", "overrides"),
    [
        ("one-bit", {"bucket": "20 kB"}, {}),
        ("power-sgd", {"bucket": "20 kB"}, {}),
        ("top-k", {"overlap": False}, {}),
        ("sign", {}, {"parallelism__zero": 1, "parallelism__overlap_gather": False}),
    ],
)
def test_compression_keeps_weights_identical_across_data_parallel_ranks(
    worlds, method, sync_keys, overrides
):
    rank0_report, rank1_report = train_and_check_communication(
        worlds, make_compressed_plan(method, GPT, sync_keys, model__layers=1, **overrides)
    )
    assert max_relative_error(rank0_report.trained_parameters, rank1_report.trained_parameters) == 0


@pytest.mark.parametrize("method", ["top-k", "random-k", "sign"])
def test_compressed_pushes_to_a_parameter_server_learn_the_reference_weights(worlds, method):
    sync_keys = {"scheme": "downpour"}
    plan = make_compressed_plan(
        method, sync_keys=sync_keys, cluster__gpus_per_node=1, batch__global=8
    )
    check_runnable(freeze_plan(plan))
    task = build_task(
        build_job(build_local_plan(freeze_plan(plan))),
        warm_up=STEPS - 2,
        steps=1,
        return_parameters=True,
    )
    reports = worlds.run(partial(train_async, task, freeze_plan(plan)), 2)
    assert_matches_reference(reports[:1], compressed_training.train_reference(plan, STEPS), method)
    assert not ExecutionComparison(
        "", simulate(plan), aggregate_reports(freeze_plan(plan), 2, reports)
    ).comm_mismatches


def reduce_after_overflow(rank_context):
    reduction = PowerSgdReduction(2, [torch.Size((12, 12))], torch.distributed.group.WORLD)
    for values in (torch.full((144,), torch.inf), torch.arange(144.0)):  # a matrix of rank 2
        PendingReduction(reduction(values)).wait()
    return values.tolist()


def test_full_rank_power_sgd_is_exact_after_an_overflow(worlds):
    for values in worlds.run(reduce_after_overflow, 2):
        assert values == pytest.approx(range(0, 288, 2), abs=1e-2)


def test_error_feedback_does_not_carry_an_infinite_gradient_into_the_next_step():
    codec = ErrorFeedback(ScaledSignCodec())
    overflowed = codec.decode(codec.encode(torch.tensor([torch.inf, 1.0])), 2)
    assert not overflowed.isfinite().any()
    assert codec.decode(codec.encode(torch.tensor([1.0, -3.0])), 2).tolist() == [2, -2]
