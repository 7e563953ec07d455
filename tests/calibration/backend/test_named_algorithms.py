"""A named all-reduce algorithm really runs on the default topology, and trains the same weights."""

from typing import get_args

import pytest

pytest.importorskip("torch")

from rehearsal import Plan, simulate
from rehearsal.calibration.backend.execution_options import ExecutionOptions
from rehearsal.calibration.backend.training.training_task import build_comm_table
from rehearsal.calibration.backend.validating.validation import predict_and_run
from rehearsal.simulator.algorithms.collectives.algorithm_choice import (
    NVLS_ALGORITHMS,
    UNNAMED_ALGORITHMS,
)
from rehearsal.simulator.planning.sections.value_types import AllReduceAlgorithm
from tests.calibration.backend.nccl_rules import check_nccl_rules
from tests.calibration.backend.nccl_rules.communication_log import LoggedCall
from tests.calibration.backend.small_plans import GPT, MLP, MOE, make_plan
from tests.calibration.backend.timed.timed_plans import make_plan_mapping, needs_emulation
from tests.oracles.reference_training import max_relative_error

ALGORITHMS = sorted(set(get_args(AllReduceAlgorithm)) - UNNAMED_ALGORITHMS - NVLS_ALGORITHMS)
TWO_NODES = {"cluster__nodes": 2, "cluster__network__link": "infiniband-hdr"}
ONE_NODE = {"cluster__gpus_per_node": 4}
PERIODIC = TWO_NODES | {"synchronization__period": 2}
TOLERANCE = 1e-4


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_every_algorithm_learns_the_weights_of_one_process(worlds, algorithm):
    plan = make_plan(MLP, **TWO_NODES, synchronization__algorithm=algorithm)
    reports, expected = worlds.train_with_reference(plan)
    for report in reports:
        assert max_relative_error(report.trained_parameters, expected) < TOLERANCE
    assert simulate(plan).ledger == build_comm_table(reports)


@pytest.mark.parametrize(
    ("plan_toml", "changes"),
    [
        (MLP, ONE_NODE),
        (MLP, TWO_NODES | {"synchronization__compression": "fp16"}),
        (MLP, TWO_NODES | {"synchronization__compression": "power-sgd"}),
        (MLP, TWO_NODES | {"parallelism__zero": 3, "parallelism__shard": 2}),
        (GPT, TWO_NODES | {"parallelism__pipeline": 2}),
        (MOE, TWO_NODES | {"parallelism__expert": 2}),
        (MLP, PERIODIC | {"synchronization__scheme": "local-sgd"}),
        (MLP, PERIODIC | {"synchronization__scheme": "diloco", "synchronization__workers": 2}),
    ],
    ids=["one node", "fp16", "PowerSGD", "HSDP", "PP", "EP", "local SGD", "DiLoCo"],
)
def test_the_algorithm_replaces_nccls_all_reduce(worlds, plan_toml, changes):
    plan = make_plan(plan_toml, **changes, synchronization__algorithm="halving-doubling")
    result = check_nccl_rules(plan, worlds=worlds)
    assert (result.violations, result.comparison.comm_mismatches) == ([], [])
    assert any(call.op == "send" for call in result.logs[0] if isinstance(call, LoggedCall))
    assert any("halving-doubling" in each.reason for each in result.comparison.measured.changes)


@pytest.mark.parametrize("compression", ["fp16", "power-sgd", "random-k"])
def test_an_algorithm_does_not_change_what_compressed_gradients_learn(worlds, compression):
    plan = make_plan(MLP, **TWO_NODES, synchronization__compression=compression)
    (expected, *_), _ = worlds.train_with_reference(plan)
    reports, _ = worlds.train_with_reference(plan.replace(algorithm="ring"))
    for report in reports:
        assert max_relative_error(report.trained_parameters, expected.trained_parameters) < 1e-2
    assert simulate(plan).ledger == build_comm_table(reports)


@needs_emulation
def test_algorithms_run_in_their_predicted_order_on_an_emulated_switch():
    plan = Plan(make_plan_mapping("switch", 4, "10 Mbit/s", 4)).replace(multipath=None)
    plan = plan.replace(widths=[256, 256])
    options = ExecutionOptions(network="emulated", steps=2, warm_up=2, is_profiled=False)
    times = []
    for algorithm in ("ring", "tree", "parameter-server"):
        comparison = predict_and_run("", plan.replace(algorithm=algorithm), options)
        measured = min(comparison.measured.step_times)  # a busy machine only lengthens a step
        assert measured > 0.8 * comparison.predicted.step_time_s
        times.append(measured)
    assert times == sorted(times)
