"""Automatic defaults fit safely, and more GPU memory never makes them slower."""

import random
import tomllib

import pytest

from rehearsal import Plan, compare, simulate
from rehearsal.simulator.prediction.resolve import automatic_values, resolve_plan

DEVICE_TOML = """name = "card"
memory = "{} GiB"
memory_bandwidth = "2 TB/s"
fabric = "nvlink-3"
[peak]
bf16 = "300 TFLOP/s"
"""


def make_llama_plan(device, **changes):
    sections = {
        "model": {"name": "llama2-7b", "sequence_length": 2048},
        "batch": {"global": 64},
        "cluster": {
            "device": device,
            "nodes": 2,
            "gpus_per_node": 8,
            "network": {"link": "ethernet-25"},
        },
    }
    return Plan.from_mapping(sections).replace(**changes)


def test_h200_is_no_slower_than_a100_on_a_slow_network():
    h200, a100 = (
        simulate(make_llama_plan(device)) for device in ("h200-sxm-141gb", "a100-sxm4-80gb")
    )
    assert h200.status == a100.status == "completed"
    assert h200.step_time_s <= a100.step_time_s


def random_overrides(seed):
    choose = random.Random(seed).choice
    library = choose([None, None, "fsdp", "megatron-lm", "deepspeed"])
    allows_pipeline = library in {None, "megatron-lm"}
    return {
        "library": library,
        "pipeline": choose([1, 2, 4]) if allows_pipeline else 1,
        "global_": choose([64, 256]),
        "sequence_length": choose([1024, 4096]),
        "link": choose(["ethernet-25", "ethernet-100", "infiniband-hdr"]),
    }


@pytest.mark.parametrize("seed", range(12))
def test_more_gpu_memory_never_increases_the_step_time(seed, tmp_path):
    changes = random_overrides(seed)
    changes = {"cluster.network.link": changes.pop("link")}, changes
    step_times = []
    for memory in (24, 40, 80, 141, 288):
        device_file = tmp_path / f"{memory}.toml"
        device_file.write_text(DEVICE_TOML.format(memory))
        result = simulate(make_llama_plan(str(device_file), **changes[1]).replace(changes[0]))
        step_times.append(result.step_time_s if result.fits == "yes" else 1e9)
    assert step_times == sorted(step_times, reverse=True)
    assert step_times[-1] < 1e9


def test_auto_micro_batch_fits_safely_if_any_size_does(tmp_path):
    overrides = {"library": "fsdp", "recompute": "none"}
    verdicts = set()
    for memory in range(24, 84, 6):
        device_file = tmp_path / f"{memory}.toml"
        device_file.write_text(DEVICE_TOML.format(memory))
        plan = make_llama_plan(str(device_file), **overrides)
        size_verdicts = {simulate(plan.replace(micro=size)).fits for size in (1, 2, 4)}
        assert (simulate(plan).fits == "yes") == ("yes" in size_verdicts), memory
        verdicts.add(frozenset(size_verdicts))
    assert any(verdict_set >= {"yes", "close"} for verdict_set in verdicts)


@pytest.mark.parametrize("seed", range(6))
def test_setting_the_automatic_values_explicitly_keeps_the_step_time(seed):
    changes = random_overrides(seed)
    link = {"cluster.network.link": changes.pop("link")}
    plan = make_llama_plan("a100-sxm4-40gb", **changes).replace(link)
    explicit_plan = plan.replace(automatic_values(resolve_plan(plan)))
    assert simulate(explicit_plan).step_time_s == simulate(plan).step_time_s
    assert simulate(simulate(plan).plan).step_time_s == simulate(plan).step_time_s
    assert compare(plan, explicit_plan).differences == ()


def test_small_model_defaults_to_zero_stage_0():
    plan = make_llama_plan("h100-sxm5-80gb").replace({"model": {"name": "gpt2"}})
    assert simulate(plan).plan.parallelism.zero == 0


def test_compare_finds_no_difference_if_micro_batch_equals_the_automatic_size():
    plan = Plan.from_mapping(
        {
            "model": {"name": "llama3-8b"},
            "batch": {"global": 128},
            "training": {"library": "torchtitan"},
            "cluster": {"device": "h100", "gpus_per_node": 8},
        }
    )
    micro = simulate(plan).plan.batch.micro
    assert compare(plan, plan.replace(micro=micro)).differences == ()
    (difference,) = compare(plan, plan.replace(micro=2 * micro)).differences
    assert difference.values == {"batch.micro": (micro, 2 * micro)}


def test_compare_reports_that_an_explicit_micro_batch_disables_auto_sharding():
    plan = make_llama_plan("a100-sxm4-80gb")
    explicit_plan = plan.replace(micro=simulate(plan).plan.batch.micro)
    comparison = compare(plan, explicit_plan)
    values = {k: v for difference in comparison.differences for k, v in difference.values.items()}
    assert values["parallelism.zero"] == (3, 0)
    assert comparison.before.step_time_s == simulate(plan).step_time_s
    assert comparison.after.step_time_s == simulate(explicit_plan).step_time_s


def test_pipeline_that_does_not_fit_defaults_to_zero1():
    plan = make_llama_plan("a100-sxm4-40gb", pipeline=4, global_=32, sequence_length=1024)
    result = simulate(plan.replace(name="llama2-13b"))
    assert (result.plan.batch.micro, result.plan.parallelism.zero) == (1, 1)


def test_dumped_local_sgd_plan_reloads_with_the_same_memory_and_step_time():
    plan = Plan.from_mapping(
        {
            "model": {"name": "llama3-8b", "sequence_length": 2048},
            "batch": {"global": 16},
            "synchronization": {"scheme": "local-sgd", "workers": 2},
            "cluster": {"device": "a100-sxm4-80gb", "nodes": 2, "gpus_per_node": 8},
        }
    )
    result = simulate(plan)
    reloaded = simulate(Plan.from_mapping(tomllib.loads(plan.dump())))
    assert result.job.plan.parallelism.zero == 3
    assert reloaded.memory_peak_bytes == result.memory_peak_bytes
    assert reloaded.step_time_s == result.step_time_s
