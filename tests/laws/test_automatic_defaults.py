"""Automatic defaults fit safely, and never make a device with more memory slower."""

import random
import tomllib

import pytest

from rehearsal import Plan, compare, simulate
from rehearsal.simulator.prediction.defaults import automatic_values

SHEET = """name = "card"
memory = "{} GiB"
memory_bandwidth = "2 TB/s"
fabric = "nvlink-3"
[peak]
bf16 = "300 TFLOP/s"
"""


def llama(device, **changes):
    tables = {
        "model": {"name": "llama2-7b", "sequence_length": 2048},
        "batch": {"global": 64},
        "cluster": {
            "device": device,
            "nodes": 2,
            "devices_per_node": 8,
            "network": {"link": "ethernet-25"},
        },
    }
    return Plan.from_mapping(tables).replace(**changes)


def test_h200_is_no_slower_than_a100_on_a_slow_network():
    h200, a100 = (simulate(llama(d)) for d in ("h200-sxm-141gb", "a100-sxm4-80gb"))
    assert h200.status == a100.status == "completed"
    assert h200.step_time_s <= a100.step_time_s


def seeded(seed):
    pick = random.Random(seed).choice
    library = pick([None, None, "fsdp", "megatron-lm", "deepspeed"])
    is_split = library in {None, "megatron-lm"}
    return {
        "library": library,
        "pipeline": pick([1, 2, 4]) if is_split else 1,
        "global_": pick([64, 256]),
        "sequence_length": pick([1024, 4096]),
        "link": pick(["ethernet-25", "ethernet-100", "infiniband-hdr"]),
    }


@pytest.mark.parametrize("seed", range(12))
def test_more_memory_is_never_slower(seed, tmp_path):
    changes = seeded(seed)
    changes = {"cluster.network.link": changes.pop("link")}, changes
    times = []
    for memory in (24, 40, 80, 141, 288):
        sheet = tmp_path / f"{memory}.toml"
        sheet.write_text(SHEET.format(memory))
        result = simulate(llama(str(sheet), **changes[1]).replace(changes[0]))
        times.append(result.step_time_s if result.fits == "yes" else 1e9)
    assert times == sorted(times, reverse=True)
    assert times[-1] < 1e9


def test_the_micro_batch_is_a_safe_fit_if_one_exists(tmp_path):
    given = {"library": "fsdp", "recompute": "none"}
    verdicts = set()
    for memory in range(24, 84, 6):
        sheet = tmp_path / f"{memory}.toml"
        sheet.write_text(SHEET.format(memory))
        plan = llama(str(sheet), **given)
        each = {simulate(plan.replace(micro=size)).fits for size in (1, 2, 4)}
        assert (simulate(plan).fits == "yes") == ("yes" in each), memory
        verdicts.add(frozenset(each))
    assert any(each >= {"yes", "close"} for each in verdicts)


@pytest.mark.parametrize("seed", range(6))
def test_writing_the_automatic_values_changes_nothing(seed):
    changes = seeded(seed)
    link = {"cluster.network.link": changes.pop("link")}
    plan = llama("a100-sxm4-40gb", **changes).replace(link)
    written = plan.replace(automatic_values(plan))
    assert simulate(written).step_time_s == simulate(plan).step_time_s
    assert simulate(simulate(plan).plan).step_time_s == simulate(plan).step_time_s
    assert compare(plan, written).differences == ()


def test_a_small_model_stays_replicated():
    plan = llama("h100-sxm5-80gb").replace({"model": {"name": "gpt2"}})
    assert simulate(plan).plan.parallelism.zero == 0


def test_compare_uses_the_micro_batch_that_is_predicted():
    plan = Plan.from_mapping(
        {
            "model": {"name": "llama3-8b"},
            "batch": {"global": 128},
            "training": {"library": "torchtitan"},
            "cluster": {"device": "h100", "devices_per_node": 8},
        }
    )
    micro = simulate(plan).plan.batch.micro
    assert compare(plan, plan.replace(micro=micro)).differences == ()
    (found,) = compare(plan, plan.replace(micro=2 * micro)).differences
    assert found.values == {"batch.micro": (micro, 2 * micro)}


def test_compare_names_the_sharding_that_a_written_micro_batch_turns_off():
    plan = llama("a100-sxm4-80gb")
    other = plan.replace(micro=simulate(plan).plan.batch.micro)
    found = compare(plan, other)
    values = {k: v for each in found.differences for k, v in each.values.items()}
    assert values["parallelism.zero"] == (3, 0)
    assert found.before.step_time_s == simulate(plan).step_time_s
    assert found.after.step_time_s == simulate(other).step_time_s


def test_a_pipeline_with_few_samples_that_does_not_fit_is_sharded():
    plan = llama("a100-sxm4-40gb", pipeline=4, global_=32, sequence_length=1024)
    result = simulate(plan.replace(name="llama2-13b"))
    assert (result.plan.batch.micro, result.plan.parallelism.zero) == (1, 1)


def test_a_dump_keeps_the_sharding_inside_relaxed_workers_automatic():
    plan = Plan.from_mapping(
        {
            "model": {"name": "llama3-8b", "sequence_length": 2048},
            "batch": {"global": 16},
            "synchronization": {"scheme": "local-sgd", "workers": 2},
            "cluster": {"device": "a100-sxm4-80gb", "nodes": 2, "devices_per_node": 8},
        }
    )
    result = simulate(plan)
    again = simulate(Plan.from_mapping(tomllib.loads(plan.dump())))
    assert result.job.plan.parallelism.zero == 3
    assert again.memory_peak_bytes == result.memory_peak_bytes
    assert again.step_time_s == result.step_time_s
