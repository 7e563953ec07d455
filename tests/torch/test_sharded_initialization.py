"""A rank allocates and draws only its shard, and gets a single process's values."""

from functools import partial

import pytest

torch = pytest.importorskip("torch")

from small_plans import GPT, MIXTURE, Worlds, plan_of  # noqa: E402

from rehearsal.calibration.modules import build  # noqa: E402
from rehearsal.calibration.torch_engine.building import build_local  # noqa: E402
from rehearsal.calibration.torch_engine.groups import Groups, wanted_axes  # noqa: E402
from rehearsal.calibration.torch_engine.recording import Recorder  # noqa: E402
from rehearsal.calibration.torch_engine.task import assign  # noqa: E402
from rehearsal.calibration.torch_engine.trained_parameters import trained_parameters  # noqa: E402
from rehearsal.simulator.prediction.step.job import prepare  # noqa: E402

# Matrices of several tiles, whose edges are not those of the shards.
WIDE = {"model__hidden": 360, "model__vocabulary": 3002, "model__layers": 2}
FOUR = {"cluster__devices_per_node": 4, "parallelism__tensor": 2}
CASES = {
    "TP x FSDP": (GPT, {"parallelism__zero": 3}),
    "TP x PP, tied": (GPT, {"parallelism__pipeline": 2}),
    "TP x EP": (MIXTURE, {"parallelism__expert": 2, "model__expert_feed_forward": 330}),
}


@pytest.fixture(scope="module")
def worlds():
    started = Worlds()
    yield started
    started.close()


def built(task, member):
    """Whether all values are right, the shard's and the peak bytes, and the signs."""
    mesh, signs = task.plan.parallelism, []
    groups = Groups(mesh.degrees, member.rank, task.device)
    groups.make(wanted_axes(mesh))
    with Recorder({}) as recorder:
        local = build_local(task, groups, progress=signs.append)
    whole = build(local.model, seed=task.seed)
    right = dict(whole.named_parameters(remove_duplicate=False))
    is_equal = all(
        torch.equal(torch.from_numpy(values), right[name])
        for name, values in trained_parameters(local, groups).items()
    )
    return is_equal, recorder.peak, len(signs) == len(local.parameters())


@pytest.mark.parametrize("case", CASES)
def test_shards_have_the_values_of_the_whole_model(case, worlds):
    text, changes = CASES[case]
    plan = plan_of(text, **WIDE, **FOUR, **changes, synchronization__overlap=False)
    task = assign(prepare(plan), seed=3)
    for is_equal, peak, has_signs in worlds.run(partial(built, task), 4):
        assert is_equal
        assert peak < 0.7 * 4 * plan.build_model().parameters
        assert has_signs


def test_tiles_are_independent():
    weight = build(plan_of(GPT, **WIDE).build_model()).layers[0].word_embedding.weight
    assert float(weight.detach().std()) == pytest.approx(0.02, rel=0.01)
    assert len(weight.detach().unique(dim=0)) == len(weight)
