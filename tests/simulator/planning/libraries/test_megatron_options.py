"""Shared-expert overlap, FP8 parameters and partial optimizer offload, against simple counts."""

import pytest

from rehearsal import PlanError, export_plan, search, simulate
from rehearsal.simulator.prediction.freeze import freeze_plan
from tests.simulator.interop.exporting.helpers import make_plan
from tests.simulator.interop.importing.helpers import import_files, plan_values

OVERLAP = {"training.shared_expert_overlap": True}
GATHER = {"training.fp8_param_gather": True}
PARTIAL = {"training.offload": True, "training.offload_fraction": 0.75}
ZERO_3 = {"training.library": "deepspeed", "parallelism.zero": 3}
LLAMA_PARAMS = 8_030_261_248
LLAMA_GEMM_PARAMS = 32 * 4096 * (6144 + 4096 + 3 * 14336)


def make_llama(changes):
    plan = make_plan("megatron-lm", nodes=1, batch={"global": 8})
    return plan.replace({"parallelism.zero": 1, **changes})


def make_moe(changes):
    model = {"name": "deepseek-v2-lite", "layers": 4, "sequence_length": 4096}
    plan = make_plan("megatron-lm", model, nodes=2, batch={"global": 64, "micro": 4})
    return plan.replace({"parallelism.expert": 16, "synchronization.overlap": False, **changes})


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"parallelism.expert": 2},
        {"parallelism.recompute": "full"},
        {"training.moe_dispatcher": "deepep"},
        {"parallelism.expert": 8, "parallelism.tensor": 2, "parallelism.sequence": True},
    ],
)
def test_overlap_saves_at_most_the_shorter_of_shared_experts_and_communication(changes):
    serial, overlapped, unshared = (
        simulate(make_moe(changes | more)) for more in ({}, OVERLAP, {"model.shared_experts": 0})
    )
    shared_time = serial.breakdown.compute_s - unshared.breakdown.compute_s
    other_time = serial.step_time_s - serial.breakdown.compute_s
    assert 0 < serial.step_time_s - overlapped.step_time_s <= min(shared_time, other_time)
    assert overlapped.breakdown.compute_s == pytest.approx(serial.breakdown.compute_s)
    assert overlapped.memory.parts() == serial.memory.parts()


@pytest.mark.parametrize("length", [16, 256, 1024])
def test_overlap_is_not_slower_in_a_launch_bound_step(length):
    plan = make_moe({"model.sequence_length": length})
    assert simulate(plan.replace(OVERLAP)).step_time_s <= simulate(plan).step_time_s + 1e-12


@pytest.mark.parametrize("changes", [{"parallelism.expert": 1}, {"model.shared_experts": 0}])
def test_overlap_needs_shared_experts_and_expert_parallelism(changes):
    plan = make_moe(changes)
    assert simulate(plan.replace(OVERLAP)).step_time_s == simulate(plan).step_time_s


@pytest.mark.parametrize(
    ("precision", "stored", "gathered"),
    [("fp8", 2, 1), ("fp8-block", 2 + 8 / 128, 1), ("mxfp8", 2 + 2 / 32, 2), ("bf16", 2, 2)],
)
def test_bytes_of_fp8_parameters(precision, stored, gathered):
    plan = make_llama({"training.precision": precision, "cluster.device": "b200", **GATHER})
    other_bytes = 2 * (LLAMA_PARAMS - LLAMA_GEMM_PARAMS)
    result, without = simulate(plan), simulate(plan.replace(dict.fromkeys(GATHER)))
    assert result.memory.weights == pytest.approx(stored * LLAMA_GEMM_PARAMS + other_bytes, 1e-4)
    gathered_bytes = freeze_plan(plan).sharding.param_dtype_bytes * LLAMA_PARAMS
    assert gathered_bytes == pytest.approx(gathered * LLAMA_GEMM_PARAMS + other_bytes, 1e-4)
    assert (result.step_time_s < without.step_time_s) == (gathered == 1)


@pytest.mark.parametrize(
    ("changes", "gpu_bytes"),
    [({}, 12), ({"training.gradient_precision": "bf16"}, 16), (ZERO_3, 16)],
)
def test_partial_offload_splits_the_states_and_the_step(changes, gpu_bytes):
    plan = make_llama(changes | PARTIAL)
    part, whole, default = (
        simulate(plan.replace({"training.offload_fraction": value})) for value in (0.75, 1, None)
    )
    assert part.memory.optimizer == pytest.approx(0.25 * gpu_bytes * LLAMA_PARAMS / 8)
    assert part.host_memory.total == pytest.approx(0.75 * 16 * LLAMA_PARAMS)
    assert (whole.step_time_s, whole.memory.optimizer) == (default.step_time_s, 0)
    gpu_time = simulate(make_llama(changes)).step_time_s
    assert part.step_time_s == pytest.approx(0.75 * whole.step_time_s + 0.25 * gpu_time, 0.01)


@pytest.mark.parametrize(("changes", "option"), [({}, "offload-fraction 1"), (ZERO_3, "ratio: 1")])
def test_oom_advice_offloads_the_rest(changes, option):
    one_gpu = {"cluster.gpus_per_node": 1, "model.sequence_length": 512}
    plan = make_llama(changes | PARTIAL | one_gpu | {"training.offload_fraction": 0.1})
    assert option in simulate(plan).text()


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        (PARTIAL | {"training.offload_fraction": 1.5}, "offload_fraction"),
        (PARTIAL | {"training.library": "deepspeed"}, "DeepSpeed with ZeRO-3"),
        (PARTIAL | ZERO_3 | {"training.library": "torchtitan"}, "DeepSpeed with ZeRO-3"),
        (OVERLAP | {"training.moe_dispatcher": "allgather"}, "all-to-all dispatcher"),
        (GATHER | ZERO_3, "only for Megatron-Core"),
    ],
)
def test_unsupported_settings_are_rejected(changes, message):
    with pytest.raises(PlanError, match=message):
        make_llama(changes)


@pytest.mark.parametrize(
    ("make", "changes", "name"),
    [
        (make_moe, OVERLAP, "job.sh"),
        (make_llama, GATHER | {"training.precision": "fp8-block"}, "job.sh"),
        (make_llama, PARTIAL, "job.sh"),
        (make_llama, PARTIAL | ZERO_3, "config.json"),
    ],
)
def test_keys_survive_export_import_and_search(make, changes, name, tmp_path):
    two_gpus = {"cluster.nodes": 1, "cluster.gpus_per_node": 2, "batch.global": 2}
    ep_size = {"parallelism.expert": 2} if make is make_moe else {}
    plan = make(changes | two_gpus | ep_size | {"model.layers": 2, "batch.micro": 1})
    overrides = ["model.name=llama3-8b"] if name == "config.json" else []
    imported = import_files(tmp_path, {name: export_plan(plan)}, *overrides).plan
    assert plan_values(imported, changes) == changes
    assert plan_values(search(plan).best, changes) == changes
