"""A run does what its prediction assumes, or both are changed and the report lists the change."""

import re

import pytest

from rehearsal import PlanError, simulate, validate
from rehearsal.calibration.backend.collective_benchmark import runner as benchmark_runner
from rehearsal.calibration.backend.execution_options import ExecutionOptions
from rehearsal.calibration.backend.plan_support.plan_as_run import (
    build_rank_variables,
    list_backend_changes,
    plan_for_backend,
)
from rehearsal.simulator.interop.exporting.exporter import export_plan
from rehearsal.simulator.interop.exporting.transformers_config import build_transformers_config
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.resolve import resolve_plan
from tests.calibration.from_training.made_up_backend import Site, use_site
from tests.oracles.simulator_access import load_short_keys

ON_GPUS = ExecutionOptions(device="cuda")
NODE = {"device": "h100", "gpus_per_node": 8}
LLAMA = {"model.family": "llama", "model.layers": 8, "hidden": 2048, "heads": 16}
LLAMA |= {"feed_forward": 5632, "sequence_length": 2048, "vocabulary": 16384}
TWO_NODES = LLAMA | NODE | {"global": 32, "micro": 2, "nodes": 2, "link": "ethernet-100"}
MISTRAL = {"model.name": "mistral-7b-v0.1", "model.layers": 8, "sequence_length": 32768}
MISTRAL |= NODE | {"global": 8, "micro": 1, "zero": 3}


def list_variables(plan, options=ON_GPUS):
    return build_rank_variables(resolve_plan(plan_for_backend(plan, options)), options)


def list_changes(plan, options=ON_GPUS):
    return {change.key: change.used for change in list_backend_changes(plan, options)}


def predict_as_run(plan, options=ON_GPUS):
    return simulate(plan_for_backend(plan, options)).step_time_s


@pytest.mark.parametrize(
    ("keys", "variables"),
    [
        ({}, {}),
        ({"algorithm": "ring"}, {"NCCL_ALGO": "allreduce:Ring"}),
        ({"algorithm": "double-binary-tree"}, {"NCCL_ALGO": "allreduce:Tree"}),
        ({"p2p": False}, {"NCCL_P2P_DISABLE": "1"}),
        ({"nvls": False}, {"NCCL_NVLS_ENABLE": "0"}),
        ({"sockets": 16}, {"NCCL_SOCKET_NTHREADS": "4", "NCCL_NSOCKS_PERTHREAD": "4"}),
        ({"link": "roce-100", "queue_pairs": 4}, {"NCCL_IB_QPS_PER_CONNECTION": "4"}),
    ],
)
def test_runs_and_exports_set_the_same_variables(keys, variables):
    plan = load_short_keys(TWO_NODES | keys)
    assert list_variables(plan) == variables
    script = export_plan(plan, to="megatron")
    assert dict(re.findall(r"^export (NCCL_\w+)=(.*)$", script, re.MULTILINE)) == variables


@pytest.mark.parametrize(
    "keys",
    [
        {"parallelism.tensor": 2, "sequence": False},
        {"scheme": "local-sgd", "period": 2, "workers": 2},
        {"nodes": 4, "network.topology": "ring", "global": 64},
    ],
    ids=["TP", "replicas in a worker", "cables that NCCL cannot see"],
)
def test_nccl_algo_is_not_set_where_it_would_run_another_job(keys):
    assert not list_variables(load_short_keys(TWO_NODES | keys | {"algorithm": "ring"}))


@pytest.mark.parametrize(
    ("keys", "options", "key", "used"),
    [
        ({"cluster.backend": "open-mpi"}, ON_GPUS, "cluster.backend", None),
        ({"read_rate": 1}, ON_GPUS, "cluster.read_rate", None),
        ({"algorithm": "nvls-tree"}, ON_GPUS, "synchronization.algorithm", "library"),
        (
            {"algorithm": "tree"},
            ExecutionOptions(module="a.py:b"),
            "synchronization.algorithm",
            "library",
        ),
        (
            {"algorithm": "tree", "scheme": "gossip"},
            ON_GPUS,
            "synchronization.algorithm",
            "library",
        ),
        ({"sockets": 16}, ExecutionOptions(), "cluster.network.sockets", None),
        ({"p2p": False}, ExecutionOptions(), "cluster.peer_to_peer", None),
        ({"schedule": "zb-h1"}, ON_GPUS, "parallelism.schedule", "1f1b"),
        ({"pipeline": 2}, ON_GPUS, "parallelism.overlap_sends", True),
        (
            {"pipeline": 2, "overlap_sends": True, "device": "xeon-8480", "gpus_per_node": 1},
            ExecutionOptions(),
            "parallelism.overlap_sends",
            None,
        ),
        ({"objective": "grpo"}, ON_GPUS, "training.objective", "supervised"),
    ],
)
def test_what_a_run_cannot_do_is_listed_and_not_predicted(keys, options, key, used):
    plan = load_short_keys(TWO_NODES | keys)
    assert list_changes(plan, options)[key] == used
    assert predict_as_run(plan, options) == predict_as_run(plan.replace({key: used}), options)


@pytest.mark.parametrize("device", ["cuda", "cpu"])
def test_a_collective_benchmark_gets_nccls_settings_or_is_predicted_without(monkeypatch, device):
    def take_variables(_task, _num_ranks, _gpus, _options, variables):
        raise InterruptedError(variables)

    monkeypatch.setattr(benchmark_runner, "require_torch", lambda: None)
    monkeypatch.setattr(benchmark_runner, "assign_gpus", lambda *_: [])
    monkeypatch.setattr(benchmark_runner, "_run_on_ranks", take_variables)
    cluster = NODE | {"p2p": False, "backend": "open-mpi"}
    plan = CollectivePlan.from_mapping(
        {"collective": {"pattern": "all-reduce", "size": "1 MiB"}, "cluster": cluster}
    )
    lines = []
    with pytest.raises(InterruptedError) as caught:
        benchmark_runner.run_collective(plan, ExecutionOptions(device=device, log=lines.append))
    assert caught.value.args[0] == ({"NCCL_P2P_DISABLE": "1"} if device == "cuda" else {})
    assert "cluster.backend" in lines[0]
    assert ("only NCCL" in lines[1]) == (device == "cpu")


def test_a_run_keeps_the_defaults_of_a_library_but_not_its_router():
    keys = {"model.name": "deepseek-v2-lite", "model.layers": 4, "sequence_length": 1024}
    keys |= NODE | {"global": 16, "micro": 1, "parallelism.expert": 8, "library": "megatron-lm"}
    plan = load_short_keys(keys)
    as_run = plan_for_backend(plan, ON_GPUS)
    assert list_changes(plan)["training.library"] is None
    assert as_run.training.traits.moe_router != plan.training.traits.moe_router
    assert as_run.training.gradient_precision == plan.training.gradient_precision
    assert as_run.synchronization.overlap == plan.synchronization.overlap
    assert as_run.parallelism.zero == plan.parallelism.zero


def test_a_sliding_window_is_predicted_as_the_full_attention_that_runs():
    plan = load_short_keys(MISTRAL)
    assert list_changes(plan)["model.attention"] == "full"
    # The next version of the model differs only in that it has no window.
    assert predict_as_run(plan) == predict_as_run(plan.replace({"model.name": "mistral-7b-v0.2"}))
    assert predict_as_run(plan) == pytest.approx(1.72, rel=0.02)
    assert "model.attention" not in list_changes(plan.replace(sequence_length=4096))


def test_the_window_of_a_teacher_is_removed_too():
    keys = {"model.name": "mistral-7b-v0.2", "objective": "distillation"}
    plan = load_short_keys(MISTRAL | keys | {"reference_model": "mistral-7b-v0.1"})
    assert predict_as_run(plan) == predict_as_run(plan.replace(reference_model="mistral-7b-v0.2"))


def test_a_mask_is_predicted_as_the_causal_attention_that_runs():
    plain = load_short_keys(MISTRAL | {"model.name": "llama3-8b", "sequence_length": 8192})
    masked = plain.replace(attention="masked")
    assert list_changes(masked)["model.attention"] == "flash"
    assert predict_as_run(masked) == predict_as_run(plain) == pytest.approx(0.35, rel=0.02)


@pytest.mark.parametrize("name", ["mistral-7b-v0.1", "gemma3-1b", "llama4-maverick"])
def test_an_export_of_full_attention_hides_no_key(name):
    plan = load_short_keys(MISTRAL | {"model.name": name, "attention": "full"})
    config = build_transformers_config(plan.model, plan.build_model())
    assert config.get("attention_chunk_size", config.get("sliding_window")) > 32768


def test_sparse_attention_cannot_be_full():
    with pytest.raises(PlanError, match="does not apply to sparse attention"):
        load_short_keys(MISTRAL | {"model.name": "deepseek-v3.2", "attention": "full"})


@pytest.mark.parametrize(
    ("over", "verdict"),
    [
        ({"link": ["ethernet-100", "ethernet-10"]}, "not checked"),
        ({"algorithm": ["ring", "tree"]}, "confirmed"),
        ({"nodes": [1, 2]}, "confirmed"),
    ],
)
def test_a_sweep_cannot_check_a_description_of_the_hardware(monkeypatch, over, verdict):
    use_site(monkeypatch, Site(has_profiler=False))
    plan = load_short_keys(TWO_NODES | {"global": 128, "micro": 8})
    result = validate(plan, device="cuda", over=over)
    assert result.to_json()["verdict"] == verdict
    assert ("network.link is wrong for one" in result.to_json()["conclusion"]) == ("link" in over)
