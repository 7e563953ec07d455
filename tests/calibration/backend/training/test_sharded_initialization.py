"""A rank initializes only its shard, with the same values as a single process."""

from functools import partial

import pytest

torch = pytest.importorskip("torch")

from rehearsal.calibration.backend.communication.process_groups import ProcessGroups, required_axes  # noqa: E402
from rehearsal.calibration.backend.measuring.dispatch_recorder import Recorder  # noqa: E402
from rehearsal.calibration.backend.models import build_module  # noqa: E402
from rehearsal.calibration.backend.training.local_model import (  # noqa: E402
    build_local_model,
    gather_full_parameters,
)
from rehearsal.calibration.backend.training.training_task import build_task  # noqa: E402
from rehearsal.simulator.prediction.freeze import freeze_plan  # noqa: E402
from rehearsal.simulator.prediction.step.job import build_job  # noqa: E402
from tests.calibration.backend.small_plans import GPT, MOE, make_plan  # noqa: E402

# Matrices of several tiles, whose edges are not those of the shards.
WIDE_MODEL = {"model__hidden": 360, "model__vocabulary": 3002, "model__layers": 2}
TP_ON_FOUR_DEVICES = {"cluster__gpus_per_node": 4, "parallelism__tensor": 2}
CASES = {
    "TP x FSDP": (GPT, {"parallelism__zero": 3}),
    "TP x PP, tied": (GPT, {"parallelism__pipeline": 2}),
    "TP x EP": (MOE, {"parallelism__expert": 2, "model__expert_feed_forward": 330}),
}


def build_and_compare(task, rank_context):
    """Initialize a rank's shard; return if it is right, its peak bytes, and if it reported."""
    parallelism, heartbeats = task.plan.parallelism, []
    groups = ProcessGroups(parallelism.parallel_dims, rank_context.rank, task.device)
    groups.create_groups(required_axes(parallelism))
    with Recorder({}) as recorder:
        local_model = build_local_model(task, groups, progress=heartbeats.append)
    full_network = build_module(local_model.model, seed=task.seed)
    expected = dict(full_network.named_parameters(remove_duplicate=False))
    is_equal = all(
        torch.equal(torch.from_numpy(values), expected[name])
        for name, values in gather_full_parameters(local_model, groups).items()
    )
    return is_equal, recorder.peak_bytes, len(heartbeats) == len(local_model.parameters())


@pytest.mark.parametrize("case", CASES)
def test_initialized_shards_equal_slices_of_the_single_process_weights(case, worlds):
    plan_toml, overrides = CASES[case]
    plan = make_plan(
        plan_toml, **WIDE_MODEL, **TP_ON_FOUR_DEVICES, **overrides, synchronization__overlap=False
    )
    task = build_task(build_job(freeze_plan(plan)), seed=3)
    for is_equal, peak_bytes, has_heartbeats in worlds.run(partial(build_and_compare, task), 4):
        assert is_equal
        assert peak_bytes < 0.7 * 4 * plan.build_model().parameters
        assert has_heartbeats


def test_embedding_initialized_in_tiles_has_the_right_std_and_no_repeated_rows():
    weight = (
        build_module(make_plan(GPT, **WIDE_MODEL).build_model()).layers[0].word_embedding.weight
    )
    assert float(weight.detach().std()) == pytest.approx(0.02, rel=0.01)
    assert len(weight.detach().unique(dim=0)) == len(weight)
