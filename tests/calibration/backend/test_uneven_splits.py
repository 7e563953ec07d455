"""Unequal stages and replicas learn what one process does, and communicate as predicted."""

from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest

pytest.importorskip("torch")

from rehearsal import PlanError, simulate, validate
from rehearsal.calibration.backend.async_training.rank_main import train_async
from rehearsal.calibration.backend.async_training.step_timing import sample_slowdowns
from rehearsal.calibration.backend.async_training.worker_plans import (
    find_executed_split,
    list_worker_plans,
)
from rehearsal.calibration.backend.execution_options import ExecutionOptions
from rehearsal.calibration.backend.measuring.measurement import aggregate_reports
from rehearsal.calibration.backend.parameter_servers.process_layout import num_processes
from rehearsal.calibration.backend.plan_support.plan_checks import check_runnable
from rehearsal.calibration.backend.plan_support.plan_key_support import apply_backend_overrides
from rehearsal.calibration.backend.plan_support.uneven_split import find_uneven_split
from rehearsal.calibration.backend.runner import prepare_execution
from rehearsal.calibration.backend.timed.rank_programs import build_rank_programs
from rehearsal.calibration.backend.training.trainer import train
from rehearsal.calibration.backend.training.training_task import build_task, list_worker_shares
from rehearsal.calibration.backend.validating.dry_run import dry_run
from rehearsal.calibration.backend.validating.single_process import train_alone
from rehearsal.calibration.backend.validating.validation import ExecutionComparison
from rehearsal.simulator.planning.work_split import WorkSplit
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.prediction import get_resolved_plan
from rehearsal.simulator.prediction.step.job import build_job
from tests.calibration.backend.parallelism.test_parallel_layouts import TOLERANCE
from tests.calibration.backend.small_plans import GPT, LLAMA, MLP, MOE, make_plan
from tests.oracles.reference_training import max_relative_error


def make_mixed_plan(plan_toml, num_nodes=2, gpus_per_node=1, slow_nodes=(1,), **changes):
    """Return a small plan whose `slow_nodes` take three times as long."""
    cluster = {
        "cluster__nodes": num_nodes,
        "cluster__gpus_per_node": gpus_per_node,
        "cluster__network__link": "infiniband-hdr",
        "cluster__stragglers": [{"nodes": list(slow_nodes), "slowdown": 3}],
    }
    return apply_backend_overrides(make_plan(plan_toml, **cluster | changes))


balanced_batch = partial(make_mixed_plan, batch__balance="time")
# Ranks are numbered stage by stage, so these nodes hold both stages of the second replica.
balanced_pipelines = partial(balanced_batch, GPT, 4, 1, (1, 3), parallelism__pipeline=2)
SMALL_BUCKETS = {"synchronization__bucket": "10 kB"}
CASES = {
    "DDP": partial(balanced_batch, MLP),
    "DDP, the first replica is slow": partial(balanced_batch, GPT, slow_nodes=[0], **SMALL_BUCKETS),
    "no overlap, odd batch": partial(
        balanced_batch, MLP, batch__global=10, synchronization__overlap=False
    ),
    "ZeRO-1": partial(balanced_batch, GPT, parallelism__zero=1),
    "ZeRO-1, overlapped gather": partial(
        balanced_batch, GPT, parallelism__zero=1, parallelism__overlap_gather=True, **SMALL_BUCKETS
    ),
    "ZeRO-2, one reduction": partial(
        balanced_batch, GPT, parallelism__zero=2, parallelism__reduce_each=False
    ),
    "TP": partial(balanced_batch, GPT, 2, 2, parallelism__tensor=2, **SMALL_BUCKETS),
    "CP": partial(balanced_batch, LLAMA, 2, 2, parallelism__context=2),
    "EP within a node": partial(balanced_batch, MOE, 2, 2, parallelism__expert=2),
    "HSDP": partial(
        balanced_batch,
        GPT,
        2,
        2,
        parallelism__zero=3,
        parallelism__shard=2,
        parallelism__all_reduce_each=False,
    ),
    "ZeRO-2 within a node": partial(
        balanced_batch,
        GPT,
        2,
        2,
        parallelism__zero=2,
        parallelism__shard=2,
        parallelism__all_reduce_each=False,
    ),
    "parameter servers": partial(balanced_batch, MLP, synchronization__scheme="parameter-server"),
    "1F1B": partial(balanced_pipelines, **SMALL_BUCKETS),
    "interleaved, ZeRO-1": partial(
        balanced_pipelines,
        parallelism__schedule="interleaved",
        parallelism__virtual_stages=2,
        parallelism__zero=1,
    ),
    "zero bubble": partial(balanced_pipelines, parallelism__schedule="zb-auto"),
    "DualPipe": partial(balanced_pipelines, parallelism__schedule="dualpipe", batch__global=12),
    "stages": partial(
        make_mixed_plan, GPT, parallelism__pipeline=2, parallelism__balance="time", model__layers=6
    ),
    "stages and micro-batches": partial(
        balanced_pipelines,
        cluster__stragglers=[{"nodes": [1, 2], "slowdown": 3}, {"nodes": [3], "slowdown": 9}],
        parallelism__balance="time",
        model__layers=6,
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_uneven_split_trains_like_one_process_and_sends_what_is_predicted(
    worlds, stored_ledger, case
):
    plan = CASES[case]()
    resolved = resolve_plan(plan)
    check_runnable(resolved)
    split = find_uneven_split(resolved)
    assert bool(split.microbatches) == (plan.batch.balance == "time")
    assert bool(split.blocks_per_stage) == (plan.parallelism.balance == "time")

    task = build_task(build_job(resolved), warm_up=2, steps=1, return_parameters=True)
    reports = worlds.run(partial(train, task), num_processes(resolved))
    reference = worlds.reference_parameters(task)
    for report in reports[: plan.world_size]:
        assert max_relative_error(report.trained_parameters, reference) < TOLERANCE

    measured = aggregate_reports(resolved, 2, reports)
    (single_losses,) = worlds.run(partial(train_alone, task), 1)
    assert measured.losses[0] == pytest.approx(single_losses[0], rel=1e-5)
    assert measured.comm_table == simulate(plan).ledger
    stored_ledger.check(plan, measured.comm_table)


def train_workers(worlds, plan):
    """Return the reports of a relaxed scheme's workers, after checking their communication."""
    resolved = resolve_plan(plan)
    worker_plans = list_worker_plans(resolved)
    task = build_task(
        build_job(worker_plans[0]),
        worker_shares=list_worker_shares(worker_plans),
        warm_up=2,
        steps=1,
        return_parameters=True,
    )
    reports = worlds.run(partial(train_async, task, resolved), num_processes(resolved))
    measured = aggregate_reports(resolved, 2, reports)
    assert not ExecutionComparison("", simulate(plan), measured).comm_mismatches
    return reports[: plan.world_size]


@pytest.mark.parametrize(
    ("scheme", "counts"),
    [
        ({"scheme": "local-sgd", "period": 2, "workers": 2}, (1, 3, 2, 2)),
        ({"scheme": "sandblaster", "portions": 2, "servers": 1, "workers": 1}, (1, 3)),
    ],
    ids=["local SGD", "Sandblaster"],
)
def test_workers_with_their_own_shares_learn_what_even_workers_do(worlds, scheme, counts):
    """Only the first worker has a slow node."""
    even = make_mixed_plan(MLP, len(counts), slow_nodes=[0], synchronization=scheme)
    balanced = even.replace({"batch.balance": "time"})
    assert find_executed_split(resolve_plan(balanced)).microbatches == counts
    expected = train_workers(worlds, even)[0].trained_parameters
    for report in train_workers(worlds, balanced):
        assert max_relative_error(report.trained_parameters, expected) < TOLERANCE


def test_workers_that_would_have_different_stages_are_refused():
    plan = make_mixed_plan(
        GPT,
        4,
        parallelism={"pipeline": 2, "balance": "time"},
        synchronization={"scheme": "local-sgd", "workers": 2},
    )
    with pytest.raises(PlanError, match=r"parallelism.stages: workers on unequal nodes choose"):
        prepare_execution(plan, ExecutionOptions())


def test_validate_runs_a_plan_with_two_gpu_types_and_reports_its_split():
    groups = [{"device": "h100", "nodes": 1}, {"device": "k80", "nodes": 1}]
    cluster = {"groups": groups, "network": {"link": "infiniband-hdr"}}
    plan = make_plan(MLP, cluster=cluster, batch__balance="time", model__widths=[1024] * 4)
    counts = resolve_plan(apply_backend_overrides(plan)).microbatches_per_replica
    assert counts[0] > counts[1]
    result = validate(plan, steps=1)
    (document,) = result.to_json()["plans"]
    assert (document["ledger_equal"], document["losses_equal"]) == (True, True)
    assert document["measured"]["work_split"] == {"microbatches": list(counts)}
    assert f"{counts[0]} on 1 replica, {counts[1]} on 1 replica" in result.text()


def test_prediction_of_a_run_keeps_the_split_that_ran():
    """The kernel that SDPA selects is known only afterwards, and could change the balance."""
    prepared = prepare_execution(balanced_batch(GPT), ExecutionOptions())
    ran = replace(prepared.plan, work_split=WorkSplit(microbatches=(1, 7)))
    measured = SimpleNamespace(environment={"attention": "efficient"}, changes=(), chosen_keys={})
    predicted = replace(prepared, plan=ran).predict_as_run(measured)
    assert get_resolved_plan(predicted).microbatches_per_replica == (1, 7)


def test_dry_run_shortens_the_step_and_keeps_both_splits_uneven():
    plan = CASES["stages and micro-batches"](batch__global=64)
    planned = find_uneven_split(resolve_plan(plan))
    result = dry_run("mixed", plan)
    assert result.is_comm_as_predicted
    assert result.work_split.blocks_per_stage == planned.blocks_per_stage
    more, fewer = result.work_split.microbatches
    assert fewer < more < planned.microbatches[1]


def test_replayed_kernels_have_each_nodes_slowdown_once():
    plan = make_mixed_plan(MLP, cluster__network__topology="star", cluster__jitter=0.01)
    resolved = resolve_plan(plan)
    programs = build_rank_programs(build_job(resolved, is_folded=False))
    fast, slow = (sum(op.device_time for op in program.ops) for program in programs)
    assert slow == pytest.approx(3 * fast, rel=0.01)
    for factors in sample_slowdowns(resolved, 0, 3):
        assert factors == pytest.approx([1, 1, 1], rel=0.05)
