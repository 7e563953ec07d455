"""Where a device shares its memory with the host, host RAM counts and offloading frees nothing."""

from pathlib import Path

import pytest

from rehearsal import Plan, search, simulate, topologies
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.topologies.catalogue import device_names

GIB = 2**30
SPARK = {"device": "gb10", "nodes": 1, "gpus_per_node": 1}
OFFLOADED = {
    "model": {"name": "qwen2.5-14b", "sequence_length": 512},
    "batch": {"global": 16, "micro": 1},
    "parallelism": {"zero": 3, "recompute": "full"},
    "training": {"library": "deepspeed", "offload": True},
    "cluster": SPARK,
}
SMALL = {
    "model": {"name": "llama3.2-1b", "sequence_length": 512},
    "batch": {"global": 8, "micro": 1},
    "cluster": SPARK | {"nodes": 2},
}
RL = {
    "model": {"name": "qwen2.5-7b"},
    "batch": {"global": 8, "micro": 1},
    "training": {"objective": "grpo", "reference_model": True},
    "rollout": {
        "prompts": 8,
        "prompt_length": 128,
        "response_length": 128,
        "max_response_length": 256,
    },
    "cluster": SPARK,
}


def make_plan(tables, changes=None):
    return Plan(**tables).replace(changes or {})


def write_sheet(folder, name, old, new):
    text = (Path(topologies.__file__).parent / f"catalogue/devices/{name}.toml").read_text()
    assert old in text
    path = folder / "device.toml"
    path.write_text(text.replace(old, new))
    return {"cluster.device": str(path)}


@pytest.fixture
def separate(tmp_path):
    """Return the override for a GB10 whose host has its own RAM."""
    return write_sheet(tmp_path, "gb10", "shares_host_memory = true", "")


def test_only_integrated_gpus_and_cpus_share_their_memory():
    devices = [load_device(name) for name in device_names()]
    assert {d.name for d in devices if d.shares_host_memory != d.is_cpu} == {
        "gb10",
        "strix-halo-8060s",
        "xeon-phi-7250",  # its memory is the MCDRAM
    }


def test_offloading_does_not_make_a_14b_model_fit_a_dgx_spark():
    result = simulate(make_plan(OFFLOADED))
    json = result.to_json()
    assert (result.fits, result.status) == ("no", "out_of_memory")
    # The CPU optimizer has fp32 weights, gradients and two moments.
    assert json["memory"]["host"] == json["host_memory_bytes"] == pytest.approx(16 * 14.77e9, 0.01)
    assert sum(json["memory"].values()) == pytest.approx(result.memory_peak_bytes)
    assert json["memory_interval_bytes"][0] > 220 * GIB
    assert "which the peak includes" in result.text()


def test_offloading_is_advised_only_if_the_host_has_its_own_memory(separate):
    plan = make_plan(OFFLOADED, {"training.offload": False})
    assert "offload" in simulate(plan.replace(separate)).text()
    for device in ("gb10", "strix-halo"):
        assert "offload" not in simulate(plan.replace(device=device)).text()


@pytest.mark.parametrize(
    "changes",
    [
        {"training.offload": True},
        {"training.offload_activations": True},
        {"training.offload_parameters": True, "parallelism.zero": 3},
        {"synchronization.scheme": "diloco", "synchronization.period": 4},
    ],
    ids=str,
)
def test_peak_is_that_of_a_separate_gpu_plus_its_host_ram(separate, changes):
    shared, apart = (simulate(make_plan(SMALL, changes | other)) for other in ({}, separate))
    assert shared.host_memory == apart.host_memory
    assert shared.memory.host == apart.host_memory.total > 0
    assert shared.memory_peak_bytes == pytest.approx(apart.memory_peak_bytes + shared.memory.host)
    assert "host" not in apart.memory.parts()


@pytest.mark.parametrize("scheme", ["parameter-server", "asynchronous"])
def test_colocated_servers_take_their_shard_of_the_memory(scheme):
    plan = make_plan(SMALL, {"synchronization.scheme": scheme})
    assert simulate(plan).memory.host == pytest.approx(12 * 1.236e9 / 2, 0.001)
    assert simulate(plan.replace({"synchronization.dedicated_servers": True})).memory.host == 0


def test_device_file_can_share_its_memory(tmp_path):
    sheet = write_sheet(
        tmp_path, "gh200-96gb", "\nfabric =", "\nshares_host_memory = true\nfabric ="
    )
    plan = make_plan(OFFLOADED)
    assert simulate(plan.replace(device="gh200")).fits == "yes"
    assert simulate(plan.replace(sheet)).fits == "no"


def test_library_offloads_to_fit_only_if_that_frees_memory(separate):
    plan = make_plan(SMALL, {"training.library": "maxtext"})
    assert "training.offload_activations" in plan.replace(separate).automatic_keys
    assert "training.offload_activations" not in plan.automatic_keys


def test_checkpoints_that_a_library_offloads_by_default_count():
    changes = {"training.library": "unsloth", "parallelism.recompute": "full", "cluster.nodes": 1}
    result = simulate(make_plan(SMALL, changes | {"model.lora_rank": 16}))
    assert result.memory.host == 16 * 512 * 2048 * 2  # the input of each block


def test_rl_states_stay_in_the_memory_when_they_are_offloaded(separate):
    plan = make_plan(RL)
    assert simulate(plan.replace(separate)).rollout.memory.offloaded
    resident = simulate(plan).rollout.memory
    assert resident.offloaded == ()
    everything = {"rollout.offload": ["weights", "optimizer", "reference"]}
    offloaded = simulate(plan.replace(everything)).rollout.memory
    for phase, peak in offloaded.peaks.items():
        kept, moved = resident.peaks[phase].breakdown, peak.breakdown
        assert moved.weights + moved.optimizer + moved.host == pytest.approx(
            kept.weights + kept.optimizer
        )
    assert "offload" not in simulate(plan.replace({"rollout.offload": []})).text()


def test_rl_generation_runs_beside_the_cpu_optimizer():
    peaks = simulate(make_plan(RL, {"training.offload": True})).rollout.memory.peaks
    assert peaks["generation"].breakdown.host == pytest.approx(16 * 7.616e9, 0.001)


def test_search_finds_no_layout_that_only_offloading_would_fit(separate):
    plan = make_plan(OFFLOADED)
    assert search(plan.replace(separate)).rows[0]["rank"] == 1
    assert [row["rank"] for row in search(plan).rows] == [None]  # only the plan itself
