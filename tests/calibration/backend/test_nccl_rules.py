"""Every parallel layout and scheme uses torch.distributed as CUDA and NCCL require."""

from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace
from unittest import mock

import pytest

torch = pytest.importorskip("torch")

import torch.distributed as dist  # noqa: E402

from rehearsal.calibration.backend import runner  # noqa: E402
from rehearsal.calibration.backend.async_training.worker_plans import build_local_plan  # noqa: E402
from rehearsal.calibration.backend.communication import p2p_collectives  # noqa: E402
from rehearsal.calibration.backend.errors import RankError, UnrunnableError  # noqa: E402
from rehearsal.calibration.backend.parallelism import ring_attention  # noqa: E402
from rehearsal.calibration.backend.processes.rank_message_encoding import decode, encode  # noqa: E402
from rehearsal.calibration.backend.runner import find_p2p_feature  # noqa: E402
from rehearsal.calibration.backend.training import local_model, optimizers, trainer  # noqa: E402
from rehearsal.calibration.backend.training.training_task import build_task  # noqa: E402
from rehearsal.calibration.machine import link_benchmark  # noqa: E402
from rehearsal.calibration.machine.benchmark_grids import TOY_GRID  # noqa: E402
from rehearsal.calibration.machine.kernel_sweep import KernelSweep  # noqa: E402
from rehearsal.calibration.machine.timer import BenchmarkTimer  # noqa: E402
from rehearsal.simulator.prediction.freeze import freeze_plan  # noqa: E402
from rehearsal.simulator.prediction.step.job import build_job  # noqa: E402
from rehearsal.simulator.prediction.workers.schemes.scheme_registry import SCHEMES  # noqa: E402
from tests.calibration.backend.layout_plans import PLANS, build_named_plan  # noqa: E402
from tests.calibration.backend.nccl_rules import GPU, check_nccl_rules, run_observed  # noqa: E402
from tests.calibration.backend.nccl_rules.communication_log import LoggedCall, LoggedWait  # noqa: E402
from tests.calibration.backend.nccl_rules.log_replay import find_violations  # noqa: E402


@pytest.mark.parametrize("name", PLANS)
def test_plan_runs_without_nccl_deadlocks_or_device_mismatches(worlds, name, stored_ledger):
    result = check_nccl_rules(build_named_plan(name), worlds=worlds)
    assert result.violations == []
    assert result.comparison.comm_mismatches == []
    stored_ledger.check_comparison(result.comparison)
    # Under a launcher, the ranks send each other this measurement.
    measured = result.comparison.measured
    assert repr(decode(encode(measured))) == repr(measured)
    # --backend gloo must reject exactly the plans that Gloo cannot run.
    plan = build_named_plan(name)
    is_async = plan.synchronization.spec.has_independent_workers
    p2p_feature = find_p2p_feature(
        build_task(
            build_job(build_local_plan(freeze_plan(plan)) if is_async else freeze_plan(plan))
        ),
        freeze_plan(plan),
    )
    assert bool(find_violations(result.logs, "gloo")) == bool(p2p_feature)
    assert all(torch.tensor(measured.losses).isfinite())


def test_nccl_checks_cover_every_synchronization_scheme_that_runs_on_gpus():
    covered_schemes = {build_named_plan(name).synchronization.scheme for name in PLANS}
    assert set(SCHEMES) - covered_schemes <= {"hogwild", "function"}  # functions have their own


def run_calibration(rank_context):
    if rank_context.rank == 0:
        KernelSweep(timer=BenchmarkTimer(GPU, repetitions=1), log=lambda _: None).run(TOY_GRID)
    return link_benchmark.benchmark_on_rank(
        GPU,
        [link_benchmark.RankGroup(range(rank_context.world_size), 1)],
        link_benchmark.LinkBenchmarkOptions((64,)),
        rank_context,
    )


def test_calibration_runs_without_nccl_deadlocks_or_device_mismatches(worlds):
    results = worlds.run(partial(run_observed, run_calibration, nullcontext), 4)
    _, violations, logs = zip(*results, strict=True)
    assert not any(violations)
    assert not find_violations(logs)
    assert find_violations(logs, "gloo"), "its sends are of GPU tensors"


def inject_host_positions():
    original = local_model.get_cp_token_indices
    return mock.patch.object(
        local_model, "get_cp_token_indices", lambda plan, _: original(plan, "cpu")
    )


def issue_unbatched(p2p_ops):
    return [p2p_op.op(p2p_op.tensor, p2p_op.peer, p2p_op.group) for p2p_op in p2p_ops]


def inject_unbatched_p2p(name):
    target = {"ring": (ring_attention, "dist"), "gossip": (p2p_collectives, "distributed")}[name]
    patched_dist = SimpleNamespace(**vars(dist) | {"batch_isend_irecv": issue_unbatched})
    return mock.patch.object(*target, patched_dist)


def inject_host_grad_norm():
    original = trainer.compute_gradient_norm
    return mock.patch.object(
        trainer, "compute_gradient_norm", lambda *args: original(*args[:2], "cpu")
    )


def inject_single_param_group():
    return mock.patch.object(optimizers, "_group_by_tensor_type", list)


def inject_default_timeout():
    return mock.patch(f"{trainer.ProcessGroups.__module__}.new_group", new_group_without_timeout)


def new_group_without_timeout(ranks):
    return dist.new_group(ranks)


@pytest.mark.parametrize(
    ("name", "fault", "message"),
    [
        ("ring attention", inject_host_positions, "mixes host and GPU"),
        ("all-gather attention", inject_host_positions, "mul mixes host"),
        ("experts with sequence", inject_host_positions, "mixes host and GPU"),
        ("ring attention", partial(inject_unbatched_p2p, "ring"), "deadlock"),
        ("d-psgd", partial(inject_unbatched_p2p, "gossip"), "deadlock"),
        ("sgp", partial(inject_unbatched_p2p, "gossip"), "deadlock"),
        ("schedule dualpipe", inject_host_grad_norm, "some ranks call NCCL"),
        ("ddp", inject_default_timeout, "ignores --timeout"),
    ],
)
def test_nccl_rule_checker_detects_an_injected_bug(worlds, name, fault, message):
    violations = check_nccl_rules(
        build_named_plan(name), worlds=worlds, inject_bug=fault
    ).violations
    assert any(message in violation for violation in violations), violations


def test_nccl_rule_checker_detects_tensors_and_dtensors_in_one_optimizer_group(worlds):
    plan = build_named_plan("zero-3 with a whole layer")
    with pytest.raises(RankError, match=r"_foreach.*mixed torch\.Tensor and DTensor"):
        check_nccl_rules(plan, worlds=worlds, inject_bug=inject_single_param_group)


@pytest.mark.parametrize(
    "name", ["pipeline of 4", "ring attention", "sgp", "all-reduce on a graph"]
)
def test_gloo_backend_rejects_point_to_point_gpu_plans(name):
    options = runner.ExecutionOptions(device="cuda", backend="gloo")
    with pytest.raises(UnrunnableError, match="Gloo cannot send"):
        runner.run(build_named_plan(name), options)


def send(call_id, peer, op="send", group="0", ranks=(0, 1, 2), **details):
    return LoggedCall(call_id, op, group, ranks, False, "device", "here", peer, **details)


def on_pair(*calls):
    """Return the log of `(operator, group)` calls that involve ranks 0 and 1."""
    return [send(index, None, op, group, (0, 1)) for index, (op, group) in enumerate(calls)]


recv = partial(send, op="recv")
SUM_A, SUM_B = ("c10d.allreduce_", "a"), ("c10d.allreduce_", "b")
NEW_C = ("new_group", "c")
BATCHED, PAIR = {"is_batched": True}, {"ranks": (0, 1), "is_batched": True}
LOGS = {
    "": [[send(0, 1), recv(1, 1)], [recv(0, 0), send(1, 0)], []],
    "deadlock: both send first": [[send(0, 1), recv(1, 1)], [send(0, 0), recv(1, 0)], []],
    "deadlock: first uses form a cycle": [
        [send(0, (rank + 1) % 3), recv(1, (rank - 1) % 3)] for rank in range(3)
    ],
    "deadlock: a first batch lacks a rank": [[send(0, 1, **BATCHED)], [recv(0, 0, **BATCHED)], []],
    "deadlock: a wait closes a cycle": [
        [send(0, 1), recv(1, 2), send(2, 1), LoggedWait(2), recv(3, 2)],
        [recv(0, 0), send(1, 2), send(2, 2), LoggedWait(2), recv(3, 0)],
        [send(0, 0), recv(1, 1), send(2, 0), LoggedWait(2), recv(3, 1)],
    ],
    "deadlock: only with one communicator per group": [
        [send(0, 1), recv(1, 2), send(2, 1), recv(3, 2)],
        [recv(0, 0), send(1, 2), send(2, 2), recv(3, 0)],
        [send(0, 0), recv(1, 1), send(2, 0), recv(3, 1)],
    ],
    "deadlock: opposite orders on two communicators that exist": [
        on_pair(SUM_A, SUM_B, SUM_A, SUM_B),
        on_pair(SUM_A, SUM_B, SUM_B, SUM_A),
    ],
    "deadlock: the first message of each direction, on communicators that exist": [
        [*on_pair(SUM_A, SUM_B), first(2, peer, group=a, **PAIR), then(3, peer, group=b, **PAIR)]
        for peer, first, a, then, b in ((1, recv, "a", send, "b"), (0, recv, "b", send, "a"))
    ],
    "deadlock: a group is created while a peer waits": [
        on_pair(SUM_A, SUM_A, NEW_C),
        on_pair(SUM_A, NEW_C, SUM_A),
    ],
    "another size or tag": [[send(0, 1, tag=1)], [recv(0, 0, tag=2)], []],
    "only one side is batched": [[send(0, 1, **BATCHED)], [recv(0, 0)], []],
    "not matched": [[send(0, 1)], [], []],
}


@pytest.mark.parametrize("name", LOGS)
def test_replay_of_communication_logs_finds_deadlocks_and_unmatched_sends(name):
    violations = find_violations(LOGS[name])
    assert bool(violations) == bool(name)
    assert all(name.partition(":")[0] in violation for violation in violations)


def test_replay_of_communication_logs_accepts_one_order_and_a_batched_ring():
    assert not find_violations([on_pair(SUM_A, NEW_C, SUM_B, SUM_A)] * 2)
    ring = [
        [send(0, (rank + 1) % 3, **BATCHED), recv(0, (rank - 1) % 3, **BATCHED)]
        for rank in range(3)
    ]
    assert not find_violations(ring)


def test_replay_of_communication_logs_rejects_gpu_tensors_sent_over_gloo():
    (violation,) = find_violations(LOGS[""], backend="gloo")
    assert "Gloo cannot send" in violation
