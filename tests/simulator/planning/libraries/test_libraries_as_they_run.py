"""A named library gets the algorithms, sharding and data types that it has in a real run."""

from dataclasses import replace

import pytest

from rehearsal import Plan, export_plan, import_plan, simulate
from rehearsal.simulator.analyses.search.parallel_layout import get_layout, layout_overrides
from rehearsal.simulator.planning.libraries.registry import LIBRARIES
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.simulator.timing.nccl.topology import nccl_generation
from rehearsal.topologies import catalogue
from tests.simulator.interop.exporting.helpers import job_settings, make_plan

WITHOUT_TUNER = {"", "fermi", "kepler", "maxwell", "pascal"}
COMPUTE_CAPABILITIES = {
    "volta": 70,
    "turing": 75,
    "ampere": 80,
    "ada": 89,
    "hopper": 90,
    "blackwell": 100,
}


def all_reduce_on(device):
    cluster = {"device": device, "nodes": 2, "gpus_per_node": 4, "network": {"link": "ethernet-1"}}
    return simulate({"collective": {"pattern": "all-reduce", "size": "400 MB"}, "cluster": cluster})


@pytest.mark.parametrize("device", ["t4", "rtx-2080-ti"])
def test_turing_gpu_gets_the_tree_of_a_v100(device):
    result, v100 = all_reduce_on(device), all_reduce_on("v100-pcie-16gb")
    assert "algorithm double-binary-tree" in result.text()
    assert result.prediction.time_s == pytest.approx(v100.prediction.time_s, rel=0.02)


def test_every_gpu_since_volta_has_the_generation_of_its_compute_capability():
    thresholds = {"blackwell": 100, "hopper": 90, "ampere": 80, "volta": 0}  # as in tuning.cc
    cluster = resolve_plan(make_plan("ddp")).built_cluster
    for device in map(load_device, catalogue.device_names()):
        if device.is_cpu or device.is_other_vendor or device.architecture in WITHOUT_TUNER:
            continue
        capability = COMPUTE_CAPABILITIES[device.architecture]
        expected = next(name for name, lowest in thresholds.items() if capability >= lowest)
        assert nccl_generation(replace(cluster, device=device)) == expected, device.name


def import_text(text, path):
    path.write_text(text)
    return import_plan(path).plan


def test_torchtitan_pipeline_gathers_each_layer_once_per_step():
    cluster = {"network": {"bandwidth": "10 Gbit/s", "nics_per_node": 8}}
    layout = {"tensor": 8, "pipeline": 4}
    plan = make_plan("torchtitan", "llama3.1-70b", 16, parallelism=layout, cluster=cluster)
    assert simulate(plan.replace({"batch.micro": None})).step_time_s == pytest.approx(58, rel=0.05)


@pytest.mark.parametrize("library", [name for name in LIBRARIES if name.startswith("torchtitan")])
def test_every_torchtitan_reshards_only_without_a_pipeline(library):
    plan = make_plan(library, parallelism={"pipeline": 2})
    assert not plan.parallelism.reshard
    assert plan.replace({"parallelism.pipeline": 1}).parallelism.reshard


@pytest.mark.parametrize(
    ("pipeline", "reshard", "policy"),
    [(1, True, "default"), (1, False, "never"), (2, True, "always"), (2, False, "default")],
)
def test_reshard_policy_survives_a_round_trip(pipeline, reshard, policy, tmp_path):
    layout = {"pipeline": pipeline, "reshard": reshard}
    text = export_plan(make_plan("torchtitan", parallelism=layout, batch={"global": 64}))
    assert f"fsdp_reshard_after_forward {policy}" in text
    assert "parallelism.reshard" not in text
    assert import_text(text, tmp_path / "job.sh").parallelism.reshard == reshard


def make_16_bit_plan(library, dtype):
    precisions = {"precision": dtype, "parameter_precision": dtype, "master_weights": False}
    return Plan(
        model={"name": "llama3.2-3b", "sequence_length": 1024},
        batch={"global": 8, "micro": 1},
        training={"library": library, **precisions},
        cluster={"device": "a40", "nodes": 2, "gpus_per_node": 4, "network": {"link": "roce-50"}},
    )


def test_ddp_reduces_16_bit_gradients_unless_the_plan_states_fp32():
    plan = make_16_bit_plan("ddp", "fp16")
    result, stated = simulate(plan), simulate(plan.replace(gradient_precision="fp32"))
    assert result.step_time_s == pytest.approx(2.58, rel=0.02)
    assert stated.step_time_s == pytest.approx(4.74, rel=0.02)
    # The gradients and the buckets each save two bytes per parameter.
    saved_bytes = stated.memory_peak_bytes - result.memory_peak_bytes
    assert saved_bytes == pytest.approx(4 * 3.21e9, rel=0.1)


@pytest.mark.parametrize("library", ["ddp", "hf-ddp", "hf-ddp-5", "unsloth", "horovod"])
@pytest.mark.parametrize("precision", ["fp16", "bf16"])
def test_gradients_and_buckets_have_the_type_of_the_parameters(library, precision):
    for dtype in (precision, "fp32"):
        training = make_16_bit_plan(library, precision).replace(parameter_precision=dtype).training
        assert training.gradient_precision == dtype
        assert training.gradient_buffers in {None, dtype}


def test_export_loads_the_model_in_the_type_of_the_parameters(tmp_path):
    plan = make_16_bit_plan("ddp", "fp16")
    job = job_settings(export_plan(plan, "transformers"))
    assert (job["dtype"], job["mixed_precision"]) == ("float16", "no")
    job = job_settings(export_plan(plan.replace(parameter_precision=None), "transformers"))
    assert (job["dtype"], job["mixed_precision"]) == ("float32", "fp16")
    text = export_plan(make_16_bit_plan("ddp", "bf16"))
    assert "--dtype bfloat16" in text
    assert import_text(text, tmp_path / "job.yaml").training.gradient_precision == "bf16"


def test_searched_layout_gets_the_defaults_of_its_pipeline_and_keeps_its_expert_sharding():
    plan = make_plan("torchtitan", "mixtral-8x7b", parallelism={"tensor": 2, "expert": 4})
    assert plan.parallelism.has_unsharded_experts
    layout = get_layout(plan)._replace(pipeline=2, data=8, shard=8, expert_tensor=None)
    parallelism = plan.replace(layout_overrides(plan, layout)).parallelism
    assert not parallelism.reshard
    assert not parallelism.has_unsharded_experts


@pytest.mark.parametrize(("tool", "method"), [("trl", "all-gather"), ("axolotl", "ring")])
def test_tool_with_its_own_context_parallelism_ignores_the_default_of_accelerate(tool, method):
    plan = make_plan("hf-fsdp", parallelism={"context": 2}, training={"tool": tool})
    assert plan.parallelism.context_method == method
