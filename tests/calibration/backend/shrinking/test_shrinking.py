"""`--shrink` scales a plan down to the local machine and keeps its kinds of parallelism."""

import pytest

from rehearsal import Plan, PlanError, simulate
from rehearsal.calibration.backend.plan_support.plan_key_support import apply_backend_overrides
from rehearsal.calibration.backend.plan_support.uneven_split import find_uneven_split
from rehearsal.calibration.backend.shrinking import local_hardware
from rehearsal.calibration.backend.shrinking.local_hardware import Hardware
from rehearsal.calibration.backend.shrinking.shrink_plan import shrink_plan
from rehearsal.simulator.cli.command_io import load_plan
from rehearsal.simulator.planning.variants import list_scaled_dimensions
from rehearsal.simulator.prediction.resolve import resolve_plan
from tests.paths import ROOT

PLANS_DIR = ROOT / "plans"
TWO_CPU_CORES = Hardware("cpu", 2)
EIGHT_GPUS = Hardware("cuda", 8, 80e9)


def load_example_plan(name, /, **overrides):
    return Plan.load(PLANS_DIR / f"{name}.toml").replace(**overrides)


def plan_features(plan):
    parallelism = plan.parallelism
    names = ("tensor", "pipeline", "context", "expert", "data", "virtual_stages")
    shape = plan.build_model().shape
    return (
        [getattr(parallelism, name) > 1 for name in names],
        (
            parallelism.zero,
            parallelism.sequence,
            parallelism.schedule,
            1 < parallelism.shard < parallelism.num_replicas,
        ),
        (plan.synchronization.scheme, plan.training.precision),
        shape and (shape.kv_heads < shape.heads, not shape.experts, not shape.latent),
    )


@pytest.mark.parametrize("machine", [TWO_CPU_CORES, EIGHT_GPUS], ids=str)
@pytest.mark.parametrize("path", sorted(PLANS_DIR.glob("*.toml")), ids=lambda path: path.stem)
def test_shrinking_keeps_the_kinds_of_parallelism_and_the_synchronization_scheme(path, machine):
    plan = load_plan(str(path), ())
    shrunk_plan = shrink_plan(plan, machine).plan
    assert shrunk_plan.cluster.num_devices <= 16
    if isinstance(plan, Plan):
        assert plan_features(shrunk_plan) == plan_features(resolve_plan(plan).source)


@pytest.mark.parametrize(
    "overrides",
    [{"shard": 8}, {"name": "deepseek-v2-lite", "expert": 8}, {"name": "qwen3-8b"}],
    ids=["HSDP", "MLA", "head width"],
)
def test_shrinking_preserves_hsdp_and_attention_variants(overrides):
    plan = load_example_plan("llama3-8b-128gpu-fsdp", **overrides)
    shrunk_plan = shrink_plan(plan, TWO_CPU_CORES).plan
    assert plan_features(shrunk_plan) == plan_features(plan)
    assert shrunk_plan.build_model().parameters < 5e6


@pytest.mark.parametrize(
    ("overrides", "machine", "degrees"),
    [
        ({"pipeline": 8, "zero": 1}, TWO_CPU_CORES, (3, 1, 2)),
        ({"pipeline": 4, "zero": 0, "schedule": "dualpipe"}, TWO_CPU_CORES, (4, 1, 2)),
        ({"context": 8}, TWO_CPU_CORES, (1, 3, 2)),
        ({"context": 8, "context_method": "all-gather"}, TWO_CPU_CORES, (1, 2, 2)),
        ({"pipeline": 4, "context": 4, "zero": 1}, TWO_CPU_CORES, (3, 2, 2)),
        ({"pipeline": 4, "context": 4, "zero": 1}, Hardware("cpu", 8), (3, 3, 2)),
        ({"pipeline": 8, "zero": 1}, Hardware("cuda", 4, 80e9), (2, 1, 2)),
        ({"scheme": "gossip", "zero": 0}, TWO_CPU_CORES, (1, 1, 3)),
    ],
)
def test_shrinking_keeps_middle_stages_and_ring_direction_if_the_machine_has_room(
    overrides, machine, degrees
):
    plan = load_example_plan("llama3-8b-128gpu-fsdp").replace({"batch.global": 2048})
    parallelism = shrink_plan(plan.replace(**overrides), machine).plan.parallelism
    assert (parallelism.pipeline, parallelism.context, parallelism.data) == degrees


def test_a_small_plan_is_not_shrunk():
    assert shrink_plan(load_example_plan("gpt-small-2cpu"), TWO_CPU_CORES).changes == ()


def test_shrinking_for_gpus_keeps_a_larger_hidden_size_than_for_cpus():
    plan = load_example_plan("llama3-8b-8gpu")
    cpu_hidden_size, gpu_hidden_size = (
        shrink_plan(plan, machine).plan.model.hidden for machine in (TWO_CPU_CORES, EIGHT_GPUS)
    )
    assert cpu_hidden_size < gpu_hidden_size < 4096


def test_shrinking_reports_each_changed_key_with_its_original_value_and_reason():
    plan = load_example_plan("llama3-8b-8gpu").replace({"training.optimizer": "adafactor"})
    changes = {change.key: change for change in shrink_plan(plan, TWO_CPU_CORES).changes}
    assert str(changes["model.layers"]) == "model.layers: 32 → 2"
    assert "not supported in real runs" in changes["training.optimizer"].reason


def test_shrinking_raises_an_error_rather_than_drop_unsupported_parallelism():
    overrides = {"synchronization.scheme": "parameter-server", "parallelism.zero": 0}
    with pytest.raises(PlanError, match="parameter server with pipeline parallelism"):
        shrink_plan(load_example_plan("gpt-175b-512gpu").replace(overrides), TWO_CPU_CORES)


def test_shrunk_plan_uses_the_local_calibration_profile_as_its_device():
    profile = max((PLANS_DIR / "profiles").glob("*.toml"))
    shrunk_plan = shrink_plan(
        load_example_plan("gpt-175b-512gpu", precision="fp32"), TWO_CPU_CORES, profile
    ).plan
    assert (shrunk_plan.cluster.device, shrunk_plan.cluster.shared_cores) == (str(profile), 2)
    assert simulate(apply_backend_overrides(shrunk_plan)).step_time_s < 5


@pytest.mark.extras
def test_the_profile_of_another_machine_is_not_used(tmp_path):
    pytest.importorskip("torch")
    from rehearsal.calibration.environment import describe_environment  # noqa: PLC0415

    local_profile, foreign_profile, environment = (
        tmp_path / "own.toml",
        tmp_path / "other.toml",
        describe_environment("cpu"),
    )
    for path, name in ((local_profile, environment["processor"]), (foreign_profile, "another")):
        path.write_text(f'[conditions]\nprocessor = "{name}"\ncores = "{environment["cores"]}"')
    assert (
        local_hardware.find_local_profile(
            [tmp_path / "none.toml", foreign_profile, local_profile], "cpu"
        )
        == local_profile
    )
    assert local_hardware.find_local_profile([local_profile], "cuda") is None


def make_mixed_plan(**keys):
    groups = [{"device": "h100", "nodes": 2}, {"device": "a100", "nodes": 2}]
    job = {"model.name": "llama3-8b", "batch.global": 256, "batch.micro": 1, "zero": 1}
    cluster = {"cluster.groups": groups, "gpus_per_node": 8, "network.link": "infiniband-hdr"}
    return Plan.from_mapping({}, job | cluster).replace(keys)


@pytest.mark.parametrize(
    "keys",
    [
        {"stages": [11, 11, 5, 5]},
        {"balance": "time"},
        {"stages": [9, 9, 5, 9]},  # which evenly spaced stages would miss
        {"balance": "time", "schedule": "interleaved", "virtual_stages": 2},
    ],
    ids=["stated", "balanced", "one small stage", "interleaved"],
)
def test_shrinking_keeps_uneven_stages_and_lists_those_of_the_full_plan(keys):
    plan = make_mixed_plan(pipeline=4, **keys)
    shrunk = shrink_plan(plan, TWO_CPU_CORES)
    (change,) = (each for each in shrunk.changes if each.key == "parallelism.stages")
    assert change.planned == find_uneven_split(resolve_plan(plan)).blocks_per_stage
    assert change.used == shrunk.plan.parallelism.stages
    assert set(change.used) == {1, 2}


@pytest.mark.parametrize(
    "keys",
    [
        {},
        {"tensor": 2},
        {"name": "deepseek-v2-lite", "expert": 8},
        {"zero": 3, "shard": 8, "all_reduce_each": False},
        {"scheme": "parameter-server", "zero": 0},
    ],
    ids=["DP", "TP", "EP", "HSDP", "servers"],
)
def test_shrinking_keeps_uneven_microbatches(keys):
    shrunk = shrink_plan(make_mixed_plan(**keys, **{"batch.balance": "time"}), TWO_CPU_CORES)
    assert set(resolve_plan(shrunk.plan).microbatches_per_replica) == {2, 3}
    (change,) = (each for each in shrunk.changes if each.key == "batch.balance")
    assert "→ 3 on " in change.reason


def test_shrinking_lists_the_hardware_that_it_drops():
    stragglers = [{"nodes": [0], "slowdown": 2}]
    plan = make_mixed_plan(stragglers=stragglers, jitter=0.1, **{"device_step.time": "1 s"})
    changes = {change.key: str(change) for change in shrink_plan(plan, TWO_CPU_CORES).changes}
    assert "a100" in changes["cluster.groups"]
    assert {"cluster.stragglers", "cluster.jitter", "cluster.network", "device_step"} <= {*changes}


def test_a_scaled_model_shrinks_as_its_written_dimensions_do():
    plan = Plan(model="llama3-8b", parameters=30e9, global_=8, device="h100", gpus_per_node=2)
    written = plan.replace(list_scaled_dimensions(plan))
    small, expected = (shrink_plan(each, TWO_CPU_CORES).plan for each in (plan, written))
    assert small.build_model().shape == expected.build_model().shape
    assert small.build_model().parameters < 1e9
