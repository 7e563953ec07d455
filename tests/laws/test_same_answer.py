"""The same plan gives the same answer, however it reaches the simulator."""

import gc
import json
import pickle
import random
import tomllib

import numpy as np
import pytest

from rehearsal import Plan, PlanError, learn, scale, search, simulate
from rehearsal.simulator.prediction.sweeping import kept
from tests.conftest import forget

TABLES = {
    "model": {"name": "gpt2"},
    "batch": {"global": 64, "micro": 4},
    "cluster": {"device": "a100-sxm4-80gb", "nodes": 4, "devices_per_node": 2},
}
SHEET = """name = "card"
memory = "80 GiB"
memory_bandwidth = "2 TB/s"
fabric = "nvlink-4"
[peak]
bf16 = "{} TFLOP/s"
"""
PROFILE = """base = "a100"
basis = "a test"
[constants]
bf16_efficiency = "{}"
"""


def config(layers):
    sizes = {"n_embd": 256, "n_head": 4, "n_positions": 128, "vocab_size": 1000}
    return json.dumps({"model_type": "gpt2", "n_layer": layers, **sizes})


def ring(rate):
    nodes = [{"id": i} for i in range(4)]
    edges = [{"source": i, "target": (i + 1) % 4, "bandwidth": rate} for i in range(4)]
    return json.dumps({"nodes": nodes, "edges": edges})


# Key, name of the file, two contents, and what else the plan needs.
ETHERNET = {"cluster.network.link": "roce-100"}
FILES = {
    "device": ("cluster.device", "a.toml", SHEET.format(300), SHEET.format(30), ETHERNET),
    "profile": ("cluster.profile", "a.toml", PROFILE.format(0.8), PROFILE.format(0.2), {}),
    "config": ("model.file", "config.json", config(2), config(6), {"model.name": None}),
    "graph": (
        "cluster.network.file",
        "a.json",
        ring("10 Gbit/s"),
        ring("1 Gbit/s"),
        {**ETHERNET, "cluster.network.topology": "file"},
    ),
}


def plan_with(kind, path):
    key, _, _, _, others = FILES[kind]
    return Plan.from_mapping(TABLES, {**others, key: path})


@pytest.fixture
def _keeps_at_once(monkeypatch):
    monkeypatch.setattr(kept, "_PATIENCE", -1.0)


@pytest.mark.usefixtures("_keeps_at_once")
@pytest.mark.parametrize("kind", FILES)
def test_a_sweep_reads_an_edited_file_again(kind, tmp_path):
    key, name, before, after, _ = FILES[kind]
    own, swept = tmp_path / f"own-{name}", tmp_path / name
    own.write_text(before)
    plan = plan_with(kind, own)

    def time(**options):
        return scale(plan, {key: [swept]}, **options).rows[0]["step_time_s"]

    swept.write_text("not yet valid")
    assert time() is None
    swept.write_text(before)
    first = time()
    swept.write_text(after)
    assert first < time() == time(fresh=True)


@pytest.mark.usefixtures("_keeps_at_once")
def test_a_sweep_reads_the_edited_base_of_a_profile_again(tmp_path):
    base, profile = tmp_path / "base.toml", tmp_path / "profile.toml"
    profile.write_text(f'base = "{base.as_posix()}"\nbasis = "a test"\n')
    times = []
    for efficiency in (0.8, 0.2):
        base.write_text(PROFILE.format(efficiency))
        found = scale(plan_with("profile", profile), {"batch.micro": [2]})
        times.append(found.rows[0]["step_time_s"])
    assert times[0] < times[1]


@pytest.mark.parametrize("kind", FILES)
def test_a_plan_outlives_its_files(kind, tmp_path):
    path = tmp_path / FILES[kind][1]
    path.write_text(FILES[kind][2])
    plan = plan_with(kind, path)
    before, unread = simulate(plan).to_json(), simulate(plan)
    smaller = simulate(plan.replace(micro=2)).to_json()

    path.unlink()

    assert unread.to_json() == simulate(plan).to_json() == before
    assert simulate(plan.replace(micro=2)).to_json() == smaller
    with pytest.raises(PlanError, match=path.name):
        plan_with(kind, path)
    stored = pickle.dumps(plan)
    del plan, unread
    forget()
    gc.collect()
    assert simulate(pickle.loads(stored)).to_json() == before


def sparse_plan(seed):
    """A plan that leaves most keys to defaults, which may depend on one another."""
    pick = random.Random(seed).choice
    choices = {
        "model.name": ["gpt2", "llama3-8b", "llama2-7b", "resnet50"],
        "batch.micro": [None, None, 1, 4],
        "cluster.device": ["a100-sxm4-40gb", "h100-sxm5-80gb"],
        "cluster.nodes": [1, 2],
        "cluster.devices_per_node": [1, 8],
        "cluster.network.link": [None, "infiniband-hdr"],
        "training.library": [None, None, "fsdp", "deepspeed", "megatron-lm", "ddp"],
        "parallelism.zero": [None, None, 0, 1],
        "parallelism.recompute": [None, None, "none"],
    }
    picked = {key: pick(values) for key, values in choices.items()}
    written = {key: value for key, value in picked.items() if value is not None}
    return Plan.from_mapping({"batch": {"global": 64}}, written)


@pytest.mark.parametrize("seed", range(24))
def test_a_dump_predicts_the_same(seed):
    plan = sparse_plan(seed)
    result = simulate(plan)
    for dumped in (plan, result.plan):
        again = Plan.from_mapping(tomllib.loads(dumped.dump()))
        assert again == plan
        assert simulate(again).to_json() == result.to_json()


@pytest.mark.parametrize(
    ("library", "micro", "key", "default"),
    [
        (None, None, "parallelism.zero", 0),
        (None, None, "batch.micro", 4),
        ("fsdp", 4, "parallelism.recompute", "none"),
    ],
)
def test_plans_that_predict_differently_are_not_equal(library, micro, key, default):
    changes = {"name": "llama3-8b", "library": library, "micro": micro}
    plan = Plan.from_mapping(TABLES).replace(nodes=2, devices_per_node=8, **changes)
    written = plan.replace({key: default})
    assert written.model_dump() == plan.model_dump()
    assert simulate(written).step_time_s != simulate(plan).step_time_s
    assert written != plan


def test_numpy_values_in_a_plan():
    plan = Plan.from_mapping(TABLES)
    values = {
        "cluster.nodes": np.int64(2),
        "cluster.jitter": np.float32(0.5),
        "cluster.stragglers": [{"nodes": np.array([1]), "slowdown": np.float64(2)}],
        "parallelism.pipeline": np.uint8(2),
        "parallelism.stages": np.array([5, 7]),
        "training.cuda_graph": np.True_,
        "training.precision": np.str_("fp16"),
    }
    plain = json.loads(json.dumps(values, default=lambda value: value.tolist()))
    assert plan.replace(values).dump() == plan.replace(plain).dump()
    batch = {"global": np.int64(64), "micro": np.int8(4)}
    assert Plan.from_mapping({**TABLES, "batch": batch}) == plan
    assert plan.replace(nodes=np.int32(2)) == plan.replace(nodes=2)


def test_numpy_values_in_scale_search_and_simulate():
    plan = Plan.from_mapping(TABLES)

    def same(first, second):
        return json.dumps(first.to_json()) == json.dumps(second.to_json())

    assert same(
        scale(plan, {"cluster.nodes": 2 ** np.arange(3)}), scale(plan, {"cluster.nodes": [1, 2, 4]})
    )
    both = ("cluster.nodes", "batch.micro")
    assert same(
        scale(plan, {both: np.array([[1, 2], [2, 4]])}), scale(plan, {both: [(1, 2), (2, 4)]})
    )
    assert same(
        search(plan, nodes=np.array([1]), margin=np.float32(0.25)),
        search(plan, nodes=[1], margin=0.25),
    )
    uneven = plan.replace(jitter=0.1)
    assert same(simulate(uneven, seed=np.int64(3)), simulate(uneven, seed=3))


def test_numpy_values_in_learn():
    plan = Plan.from_mapping(TABLES)
    options = {"over": {"cluster.nodes": [2]}, "rates": [0.1, 0.2], "batches": 3}
    arrays = {
        "over": {"cluster.nodes": np.array([2])},
        "rates": np.array([0.1, 0.2]),
        "batches": np.int64(3),
    }
    first, second = (learn(plan, problem="quadratic", **o) for o in (options, arrays))
    assert json.dumps(first.to_json()) == json.dumps(second.to_json())
