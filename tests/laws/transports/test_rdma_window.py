"""NCCL's buffers limit RDMA on a long link, in predictions, reports, exports and imports."""

import re

import pytest

from rehearsal import PlanError, export_plan, import_plan, scale, simulate
from tests.oracles.simulator_access import collective_json, load_short_keys

HSDP = {"model.name": "llama3-8b", "batch.global": 32, "batch.micro": 1, "zero": 3, "shard": 8}
HSDP |= {"site_axis": "data", "library": "torchtitan-0.4", "device": "h100", "nodes": 2}
HSDP |= {"gpus_per_node": 8, "network.link": "roce-400", "sites.count": 2}
HSDP |= {"sites.bandwidth": "400 Gbit/s", "sites.latency": "10 ms"}
MIB = 2**20
HUGE_BUFFERS = HSDP | {"sites.bandwidth": "1600 Gbit/s", "sites.latency": "50 ms"}


def find_buffer_size(script):
    return int(re.search(r'NCCL_BUFFSIZE(?:": "|=)(\d+)', script)[1])


def test_the_report_gives_the_time_with_nccls_default_buffers():
    result = simulate(load_short_keys(HSDP))
    (assumed,) = (each for each in result.assumptions if each.key == "cluster.network.window")
    # Each GPU all-reduces 4 GB, with 4 MiB per round trip on each of four channels.
    assert 4.8 < assumed.step_time_s < 4.8 + result.step_time_s
    assert "NCCL_BUFFSIZE" in result.text()
    assert f"({assumed.step_time_s:.3g} s)" in result.text()


@pytest.mark.parametrize("keys", [{"network.window": "4 MiB"}, {"sites.latency": "1 us"}])
def test_a_stated_window_or_a_short_link_needs_no_assumption(keys):
    assert "cluster.network.window" not in {
        a.key for a in simulate(load_short_keys(HSDP | keys)).assumptions
    }


def test_a_sweep_names_the_assumption():
    sweep = scale(load_short_keys(HSDP), {"sites.latency": ["1 us", "10 ms"]})
    assert "NCCL_BUFFSIZE" in sweep.text()


def test_the_export_sets_the_smallest_buffer_that_its_time_needs():
    size = find_buffer_size(export_plan(load_short_keys(HSDP)))
    wide = simulate(load_short_keys(HSDP)).step_time_s
    needed, half = (
        simulate(load_short_keys(HSDP | {"network.window": f"{n} B"})) for n in (size, size // 2)
    )
    assert needed.step_time_s <= 1.02 * wide < half.step_time_s
    assert "BUFFSIZE" not in export_plan(load_short_keys(HSDP | {"sites.latency": "1 us"}))


def predict_peak(keys):
    return simulate(load_short_keys(keys)).memory.total


def test_exported_buffers_fit_the_offsets_and_sizes_that_nccl_stores():
    script = export_plan(load_short_keys(HUGE_BUFFERS))
    assert "LL128" not in script
    # The default buffers of LL and LL128 take 5 MiB, and an offset has 29 bits.
    assert 4 * MIB < find_buffer_size(script) < 2**29 - 5 * MIB
    # The pool of sends has 16 chunks on each of 16 channels, and its size is an int.
    chunk = int(re.search(r"NCCL_P2P_NET_CHUNKSIZE=(\d+)", script)[1])
    assert 16 * 16 * chunk < 2**31


def test_the_peak_counts_the_buffers_of_every_communicator():
    default = predict_peak(HUGE_BUFFERS | {"network.window": "4 MiB"})
    size = find_buffer_size(export_plan(load_short_keys(HUGE_BUFFERS)))
    # All ranks have 16 channels, of which each GPU sends on 2. A shard group has 24 on NVLink, and
    # the two replicas of a shard send and receive on 4.
    growth = (16 + 2 + 24 + 2 * 4) * (size - 4 * MIB)
    assert predict_peak(HUGE_BUFFERS) - default == pytest.approx(growth)
    assert predict_peak(HUGE_BUFFERS | {"network.window": f"{size} B"}) == default + growth
    assert "which takes 12.3 GiB per GPU" in " ".join(
        simulate(load_short_keys(HUGE_BUFFERS)).text().split()
    )
    assert predict_peak(HSDP | {"sites.latency": "1 us"}) == default


def test_the_peak_of_independent_workers_counts_them_too():
    keys = HUGE_BUFFERS | {"scheme": "local-sgd", "period": 4, "workers": 2, "library": None}
    assert predict_peak(keys) > predict_peak(keys | {"network.window": "4 MiB"}) + 2**32


def test_a_window_that_would_overflow_the_pool_of_sends_is_refused():
    keys = HUGE_BUFFERS | {"library": "megatron-lm", "zero": 1, "shard": None, "pipeline": 2}
    keys |= {"site_axis": "pipeline"}
    assert find_buffer_size(export_plan(load_short_keys(keys))) <= 128 * MIB
    with pytest.raises(PlanError, match="at most 128 MiB"):
        export_plan(load_short_keys(keys | {"network.window": "256 MiB"}))


def test_a_configuration_file_spells_out_the_variables():
    plan = load_short_keys(HSDP).replace(library="deepspeed", zero=1, shard=None)
    assert find_buffer_size(export_plan(plan)) > 4 * MIB


def test_a_stated_window_is_exported_and_imported(tmp_path):
    plan = load_short_keys(HSDP).replace(library="megatron-lm", zero=1, shard=None, window="16 MiB")
    script = tmp_path / "job.sh"
    script.write_text(export_plan(plan))
    assert find_buffer_size(script.read_text()) == 16 * MIB
    assert f"NCCL_P2P_NET_CHUNKSIZE={MIB // 2}\n" in script.read_text()
    assert import_plan(script).plan.cluster.network.window == 16 * MIB
    assert find_buffer_size(export_plan(plan.replace(window="10 MB"))) == 16 * MIB
    with pytest.raises(PlanError, match=r"at most 1\.00 GiB"):
        export_plan(plan.replace(window="2 GiB"))


@pytest.mark.parametrize(
    "network",
    [
        {"sites.count": 2, "sites.bandwidth": "400 Gbit/s", "sites.latency": "10 ms"},
        {"network.topology": "full", "network.hop_latency": "10 ms"},
        {"network.latency": "10 ms"},
    ],
    ids=["sites", "cables", "switch"],
)
@pytest.mark.parametrize("algorithm", ["ring", "double-binary-tree"])
@pytest.mark.parametrize(
    ("link", "channels"), [("ethernet-100", 2), ("roce-100", 2), ("infiniband-ndr", 4)]
)
def test_each_channel_carries_its_window_per_round_trip(network, algorithm, link, channels):
    cluster = {"device": "h100", "nodes": 2, "gpus_per_node": 1, "network.link": link}
    cluster |= network | {"network.window": "8 MiB"}
    plan = {"collective.pattern": "all-reduce", "collective.algorithm": algorithm}
    plan |= {"collective.size": "4 GB"} | {f"cluster.{k}": value for k, value in cluster.items()}
    bound = 4e9 / (channels * 8 * MIB) * 0.02
    # On the switch, NCCL's model applies a tree's efficiency to the rate of the window too.
    is_modelled_tree = "network.latency" in network and algorithm != "ring"
    limit = 1.3 if is_modelled_tree else 1.05
    assert bound < collective_json(plan)["collective_time_s"] < limit * bound
