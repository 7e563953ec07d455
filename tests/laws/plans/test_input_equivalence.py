"""Edited files, TOML round trips and NumPy values all give the expected prediction."""

import gc
import json
import pickle
import random
import tomllib

import numpy as np
import pytest

from rehearsal import Plan, PlanError, learn, scale, search, simulate
from rehearsal.simulator.prediction.sweeping import cache
from tests.conftest import clear_caches

PLAN_SECTIONS = {
    "model": {"name": "gpt2"},
    "batch": {"global": 64, "micro": 4},
    "cluster": {"device": "a100-sxm4-80gb", "nodes": 4, "gpus_per_node": 2},
}
DEVICE_TOML = """name = "card"
memory = "80 GiB"
memory_bandwidth = "2 TB/s"
fabric = "nvlink-4"
[peak]
bf16 = "{} TFLOP/s"
"""
PROFILE_TOML = """base = "a100"
basis = "a test"
[constants]
bf16_efficiency = "{}"
"""


def hf_config_json(layers):
    sizes = {"n_embd": 256, "n_head": 4, "n_positions": 128, "vocab_size": 1000}
    return json.dumps({"model_type": "gpt2", "n_layer": layers, **sizes})


def ring_topology_json(rate):
    nodes = [{"id": i} for i in range(4)]
    edges = [{"source": i, "target": (i + 1) % 4, "bandwidth": rate} for i in range(4)]
    return json.dumps({"nodes": nodes, "edges": edges})


# Plan key, file name, two file contents, and other keys that the plan needs.
ETHERNET = {"cluster.network.link": "roce-100"}
FILE_CASES = {
    "device": (
        "cluster.device",
        "a.toml",
        DEVICE_TOML.format(300),
        DEVICE_TOML.format(30),
        ETHERNET,
    ),
    "profile": (
        "cluster.profile",
        "a.toml",
        PROFILE_TOML.format(0.8),
        PROFILE_TOML.format(0.2),
        {},
    ),
    "config": (
        "model.file",
        "config.json",
        hf_config_json(2),
        hf_config_json(6),
        {"model.name": None},
    ),
    "graph": (
        "cluster.network.file",
        "a.json",
        ring_topology_json("10 Gbit/s"),
        ring_topology_json("1 Gbit/s"),
        {**ETHERNET, "cluster.network.topology": "file"},
    ),
}


def plan_with_file(kind, path):
    plan_key, _, _, _, other_keys = FILE_CASES[kind]
    return Plan.from_mapping(PLAN_SECTIONS, {**other_keys, plan_key: path})


@pytest.fixture
def _cache_immediately(monkeypatch):
    monkeypatch.setattr(cache, "_MIN_SWEEP_TIME", -1.0)


@pytest.mark.usefixtures("_cache_immediately")
@pytest.mark.parametrize("kind", FILE_CASES)
def test_sweep_predicts_a_new_step_time_after_an_input_file_is_edited(kind, tmp_path):
    plan_key, name, fast_content, slow_content, _ = FILE_CASES[kind]
    plan_file, swept_file = tmp_path / f"own-{name}", tmp_path / name
    plan_file.write_text(fast_content)
    plan = plan_with_file(kind, plan_file)

    def swept_step_time(**options):
        return scale(plan, {plan_key: [swept_file]}, **options).rows[0]["step_time_s"]

    swept_file.write_text("not yet valid")
    assert swept_step_time() is None
    swept_file.write_text(fast_content)
    first_time = swept_step_time()
    swept_file.write_text(slow_content)
    assert first_time < swept_step_time() == swept_step_time(fresh=True)


@pytest.mark.usefixtures("_cache_immediately")
def test_sweep_rereads_an_edited_base_calibration_profile(tmp_path):
    base, profile = tmp_path / "base.toml", tmp_path / "profile.toml"
    profile.write_text(f'base = "{base.as_posix()}"\nbasis = "a test"\n')
    step_times = []
    for efficiency in (0.8, 0.2):
        base.write_text(PROFILE_TOML.format(efficiency))
        sweep = scale(plan_with_file("profile", profile), {"batch.micro": [2]})
        step_times.append(sweep.rows[0]["step_time_s"])
    assert step_times[0] < step_times[1]


@pytest.mark.parametrize("kind", FILE_CASES)
def test_prediction_is_unchanged_after_the_plans_input_files_are_deleted(kind, tmp_path):
    path = tmp_path / FILE_CASES[kind][1]
    path.write_text(FILE_CASES[kind][2])
    plan = plan_with_file(kind, path)
    expected, lazy_result = simulate(plan).to_json(), simulate(plan)
    smaller = simulate(plan.replace(micro=2)).to_json()

    path.unlink()

    assert lazy_result.to_json() == simulate(plan).to_json() == expected
    assert simulate(plan.replace(micro=2)).to_json() == smaller
    with pytest.raises(PlanError, match=path.name):
        plan_with_file(kind, path)
    pickled = pickle.dumps(plan)
    del plan, lazy_result
    clear_caches()
    gc.collect()
    assert simulate(pickle.loads(pickled)).to_json() == expected


def random_plan_with_defaults(seed):
    """Build a plan that leaves most keys at their interdependent defaults."""
    choose = random.Random(seed).choice
    choices = {
        "model.name": ["gpt2", "llama3-8b", "llama2-7b", "resnet50"],
        "batch.micro": [None, None, 1, 4],
        "cluster.device": ["a100-sxm4-40gb", "h100-sxm5-80gb"],
        "cluster.nodes": [1, 2],
        "cluster.gpus_per_node": [1, 8],
        "cluster.network.link": [None, "infiniband-hdr"],
        "training.library": [None, None, "fsdp", "deepspeed", "megatron-lm", "ddp"],
        "parallelism.zero": [None, None, 0, 1],
        "parallelism.recompute": [None, None, "none"],
    }
    sampled = {key: choose(values) for key, values in choices.items()}
    explicit = {key: value for key, value in sampled.items() if value is not None}
    return Plan.from_mapping({"batch": {"global": 64}}, explicit)


@pytest.mark.parametrize("seed", range(24))
def test_dumped_plan_gives_the_same_prediction(seed):
    plan = random_plan_with_defaults(seed)
    result = simulate(plan)
    for dumped in (plan, result.plan):
        reloaded = Plan.from_mapping(tomllib.loads(dumped.dump()))
        assert reloaded == plan
        assert without_unset_keys(simulate(reloaded).to_json()) == without_unset_keys(
            result.to_json()
        )


def without_unset_keys(report):
    """Drop the keys that a remedy unsets: only a dumped plan states the defaults among them."""
    for remedy in report.get("remedies", ()):
        remedy["change"] = {k: v for k, v in remedy["change"].items() if v is not None}
    return report


@pytest.mark.parametrize(
    ("library", "micro", "key", "default"),
    [
        (None, None, "parallelism.zero", 0),
        (None, None, "batch.micro", 4),
        ("fsdp", 4, "parallelism.recompute", "none"),
    ],
)
def test_plan_with_an_explicit_default_differs_from_one_that_leaves_it_automatic(
    library, micro, key, default
):
    changes = {"name": "llama3-8b", "library": library, "micro": micro}
    plan = Plan.from_mapping(PLAN_SECTIONS).replace(nodes=2, gpus_per_node=8, **changes)
    explicit_plan = plan.replace({key: default})
    assert explicit_plan.model_dump() == plan.model_dump()
    assert simulate(explicit_plan).step_time_s != simulate(plan).step_time_s
    assert explicit_plan != plan


def test_numpy_values_give_the_same_plan_as_python_values():
    plan = Plan.from_mapping(PLAN_SECTIONS)
    values = {
        "cluster.nodes": np.int64(2),
        "cluster.jitter": np.float32(0.5),
        "cluster.stragglers": [{"nodes": np.array([1]), "slowdown": np.float64(2)}],
        "parallelism.pipeline": np.uint8(2),
        "parallelism.stages": np.array([5, 7]),
        "training.cuda_graph": np.True_,
        "training.precision": np.str_("fp16"),
    }
    python_values = json.loads(json.dumps(values, default=lambda value: value.tolist()))
    assert plan.replace(values).dump() == plan.replace(python_values).dump()
    batch = {"global": np.int64(64), "micro": np.int8(4)}
    assert Plan.from_mapping({**PLAN_SECTIONS, "batch": batch}) == plan
    assert plan.replace(nodes=np.int32(2)) == plan.replace(nodes=2)


def test_sweep_search_and_simulate_give_the_same_json_for_numpy_arguments():
    plan = Plan.from_mapping(PLAN_SECTIONS)

    def same_json(first, second):
        return json.dumps(first.to_json()) == json.dumps(second.to_json())

    assert same_json(
        scale(plan, {"cluster.nodes": 2 ** np.arange(3)}), scale(plan, {"cluster.nodes": [1, 2, 4]})
    )
    key_pair = ("cluster.nodes", "batch.micro")
    assert same_json(
        scale(plan, {key_pair: np.array([[1, 2], [2, 4]])}),
        scale(plan, {key_pair: [(1, 2), (2, 4)]}),
    )
    assert same_json(
        search(plan, nodes=np.array([1]), margin=np.float32(0.25)),
        search(plan, nodes=[1], margin=0.25),
    )
    with_jitter = plan.replace(jitter=0.1)
    assert same_json(simulate(with_jitter, seed=np.int64(3)), simulate(with_jitter, seed=3))


def test_learn_gives_the_same_json_for_numpy_arguments():
    plan = Plan.from_mapping(PLAN_SECTIONS)
    options = {"over": {"cluster.nodes": [2]}, "rates": [0.1, 0.2], "batches": 3}
    arrays = {
        "over": {"cluster.nodes": np.array([2])},
        "rates": np.array([0.1, 0.2]),
        "batches": np.int64(3),
    }
    python_result, numpy_result = (
        learn(plan, problem="quadratic", **kwargs) for kwargs in (options, arrays)
    )
    assert json.dumps(python_result.to_json()) == json.dumps(numpy_result.to_json())
