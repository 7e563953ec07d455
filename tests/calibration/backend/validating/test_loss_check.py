"""`validate` compares losses with a single process, and fails if training is broken."""

import json
from contextlib import ExitStack, contextmanager
from functools import partial
from types import SimpleNamespace
from unittest import mock

import pytest

torch = pytest.importorskip("torch")

from rehearsal.calibration.backend import runner  # noqa: E402
from rehearsal.calibration.backend.parallelism import blockwise_attention  # noqa: E402
from rehearsal.calibration.backend.parameter_servers.process_layout import num_processes  # noqa: E402
from rehearsal.calibration.backend.plan_support.plan_key_support import apply_backend_overrides  # noqa: E402
from rehearsal.calibration.backend.processes import plan_ranks  # noqa: E402
from rehearsal.calibration.backend.training import trainer  # noqa: E402
from rehearsal.calibration.backend.training.training_task import build_task  # noqa: E402
from rehearsal.calibration.backend.validating import loss_check, single_process  # noqa: E402
from rehearsal.calibration.backend.validating.loss_check import LossComparison, compare_losses  # noqa: E402
from rehearsal.simulator.prediction.resolve import resolve_plan  # noqa: E402
from rehearsal.simulator.prediction.step.job import build_job  # noqa: E402
from tests.calibration.backend.small_plans import GPT, LLAMA, MLP, MOE, make_plan  # noqa: E402
from tests.calibration.backend.test_run_and_validate_commands import run_cli  # noqa: E402

RING = {"parallelism__context": 2, "parallelism__context_method": "ring"}
BF16 = {"training__precision": "bf16", "training__optimizer": "adam", "cluster__device": "a100"}


def without_optimizer_step():
    """Remove the step of the ranks' optimizer."""
    optimizer = mock.Mock(wraps=torch.optim.SGD([torch.zeros(1)]))
    return mock.patch.object(trainer.Trainer, "_make_optimizer", return_value=optimizer)


def without_merge():
    return mock.patch.object(blockwise_attention, "merge_block_output")


def run_with_bug(task, inject_bug, rank_context):
    with inject_bug():
        return task(rank_context)


@pytest.fixture
def use_ranks(worlds, monkeypatch):
    """Return a function that makes real runs use pooled ranks, with a bug injected into each."""

    def use(inject_bug=ExitStack):
        @contextmanager
        def start_world(plan, _, **_sharing):
            size = num_processes(plan)
            yield SimpleNamespace(
                run=lambda task, **_: worlds.run(partial(run_with_bug, task, inject_bug), size)
            )

        monkeypatch.setattr(plan_ranks, "start_world", start_world)

    return use


def check(plan, step_time=0.1, **options):
    resolved = resolve_plan(apply_backend_overrides(plan))
    return compare_losses(resolved, runner.ExecutionOptions(**options), step_time)


@pytest.mark.parametrize(
    ("inject_bug", "plan"),
    [(without_optimizer_step, make_plan(MLP)), (without_merge, make_plan(LLAMA, **RING))],
    ids=["optimizer step", "ring merge"],
)
def test_validate_fails_if_a_part_of_training_is_removed(
    capsys, tmp_path, use_ranks, inject_bug, plan
):
    path = tmp_path / "plan.toml"
    path.write_text(plan.dump())
    use_ranks(inject_bug)
    code, out, err = run_cli(capsys, "validate", str(path), "--steps", "1", "--json")
    document = json.loads(out)
    assert (code, document["ledger_equal"], document["losses_equal"]) == (4, True, False)
    assert "the losses differ from those of a single process" in err


def test_shrunk_bf16_plan_fails_without_the_ring_merge(capsys, tmp_path, use_ranks):
    path = tmp_path / "plan.toml"
    path.write_text(make_plan(LLAMA, **RING, **BF16).dump())
    use_ranks(without_merge)
    code, out, _ = run_cli(capsys, "validate", str(path), "--shrink", "--steps", "1")
    assert code == 4
    assert "losses: UNEQUAL to a single process's" in out


@pytest.mark.parametrize(
    "plan",
    [
        make_plan(LLAMA, **RING),
        make_plan(LLAMA, **RING, **BF16),
        make_plan(GPT, parallelism__pipeline=2),  # has dropout
        make_plan(MOE, parallelism__expert=2, training__precision="fp16"),
        make_plan(MLP, synchronization__scheme="parameter-server"),
    ],
    ids=["ring", "ring in bf16", "pipeline", "experts in fp16", "servers"],
)
def test_losses_of_an_exact_scheme_equal_those_of_a_single_process(use_ranks, plan):
    use_ranks()
    comparison = check(plan)
    assert comparison.is_equal
    assert comparison.parallel[-1] < comparison.parallel[0]


def with_overflowing_loss_scale():
    return mock.patch.object(trainer, "LossScaler", partial(trainer.LossScaler, 2.0**24))


def test_steps_that_fp16_skips_are_repeated(use_ranks):
    use_ranks(with_overflowing_loss_scale)
    assert check(make_plan(MLP, training__precision="fp16")).is_equal


@pytest.mark.parametrize(
    ("changes", "options", "reason"),
    [
        ({"synchronization__scheme": "local-sgd"}, {}, "relaxed scheme"),
        ({"synchronization__compression": "fp16"}, {}, "compressed"),
        ({"training__optimizer": "lbfgs", "parallelism__zero": 1}, {}, "L-BFGS"),
        ({}, {"compute": "timed"}, "--compute timed"),
        ({}, {"step_time": 1000.0}, "too long"),
    ],
)
def test_report_says_why_losses_are_not_compared(changes, options, reason):
    comparison = check(make_plan(MLP, **changes), **options)
    assert comparison.is_equal is None
    assert reason in comparison.format_lines()[0]


def test_model_that_does_not_fit_in_one_process_is_not_trained(monkeypatch):
    monkeypatch.setattr(loss_check, "free_memory", lambda: 0.0)
    assert "does not fit" in check(make_plan(MLP)).skip_reason


@pytest.mark.parametrize("losses", [(2.0, 2.0), (2.0, float("nan"))], ids=["constant", "NaN"])
def test_losses_that_are_equally_broken_on_both_sides_fail(losses):
    comparison = LossComparison(losses, losses, (0.1, 0.1))
    assert comparison.is_equal is False
    json.dumps(comparison.to_json(), allow_nan=False)


def test_a_micro_batch_that_only_fits_on_the_ranks_is_split_for_the_single_process(monkeypatch):
    plan = make_plan(LLAMA, batch__global=4, batch__micro=4, cluster__gpus_per_node=1)
    task = build_task(build_job(resolve_plan(apply_backend_overrides(plan))), steps=2)
    context = SimpleNamespace(rank=0, device_index=0, report_progress=lambda _: None)
    monkeypatch.setattr(single_process, "select_device", lambda *_: None)
    expected = single_process.train_alone(task, context)
    split_batch = single_process.split_batch

    def split_on_a_small_gpu(values, count):
        if count < 4:
            raise torch.OutOfMemoryError
        return split_batch(values, count)

    monkeypatch.setattr(single_process, "split_batch", split_on_a_small_gpu)
    assert len(expected) == 2
    assert single_process.train_alone(task, context) == pytest.approx(expected, rel=1e-5)
