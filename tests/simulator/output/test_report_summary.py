"""The summary at the top of the text report."""

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.output.reporting import summary
from rehearsal.simulator.output.reporting.citations import format_sources
from tests.findings import select

NODE = {"device": "h100", "gpus_per_node": 8}


def predict(cluster, **sections):
    plan = {
        "model": {"name": "llama3-8b", "layers": 2},
        "batch": {"global": 64, "micro": 1},
        "cluster": cluster,
        **sections,
    }
    return simulate(Plan.from_mapping(plan), engine="analytical")


def summary_by_label(result):
    rows = summary.format_summary(result).splitlines()
    return {row[:15].strip(): row[15:] for row in rows}


def test_the_summary_starts_with_memory_time_and_throughput_per_gpu():
    result = predict(NODE)
    lines = summary_by_label(result)
    assert list(lines)[:5] == ["memory", "step time", "throughput", "MFU", "bottleneck"]
    per_gpu = 64 * 8192 / result.step_time_s / 8
    assert lines["throughput"].startswith(f"{per_gpu:,.0f} tokens/s per GPU")


@pytest.mark.parametrize(
    ("device", "noun"), [("mi300x", "GPU"), ("tpu-v4", "TPU"), ("xeon-8480", "CPU")]
)
def test_summary_says_gpu_tpu_or_cpu_according_to_the_device(device, noun):
    assert f"per {noun}" in summary_by_label(predict({"device": device}))["memory"]


@pytest.mark.parametrize("attention", ["flash", "materialized"])
def test_causal_mfu_drops_half_of_the_attention_flops(attention):
    """PaLM's appendix B counts 12 L h s FLOPs per token for the full matrix."""
    model = {"name": "llama3-8b", "layers": 2, "attention": attention}
    result = predict(NODE, model=model)
    masked = 6 * 2 * 4096 * 8192 * result.tokens_per_s / result.world_size
    assert 1 - result.causal_mfu / result.mfu == pytest.approx(masked / result.device_flop_per_s)


def test_causal_mfu_is_shown_only_where_it_differs():
    def mfu_line(tokens):
        model = {"name": "llama3-8b", "layers": 2, "sequence_length": tokens}
        return summary_by_label(predict(NODE, model=model))["MFU"]

    assert "causal" in mfu_line(32768)
    assert "causal" not in mfu_line(512)


def test_a_slow_network_is_named_as_the_bottleneck():
    cluster = {**NODE, "nodes": 2, "network": {"link": "ethernet-10"}}
    line = summary_by_label(predict(cluster))["bottleneck"]
    assert line.startswith("exposed communication")
    assert "DP all-reduce" in line


@pytest.mark.parametrize(
    ("cluster", "warning"),
    [
        ({"device": "h100"}, "each of the 8 nodes has only 1 GPU"),
        ({"device": "h100", "gpus_per_node": 1}, None),
        ({**NODE, "network": {"link": "ethernet-100", "nics_per_node": 1}}, None),
        (NODE, None),
    ],
)
def test_defaulting_to_one_gpu_per_node_gets_a_warning(cluster, warning):
    result = predict({**cluster, "nodes": 8})
    reported = select(result, "warning")
    if warning is None:
        assert not reported
    else:
        (finding,) = reported
        assert (finding.key, finding.severity) == ("cluster.gpus_per_node", "warning")
        assert warning in finding.text
        assert finding.text in result.notes


def test_default_of_one_nic_for_eight_gpus_is_a_leading_assumption():
    result = predict({**NODE, "nodes": 8, "network": {"link": "roce-25"}})
    assert "1 roce-25 NIC per node" in result.text()
    assert "with cluster.network.nics_per_node = 8: time -" in result.text()


def test_calibration_line_distinguishes_measured_from_unmeasured_devices():
    assert "kernels from microbenchmarks" in summary.format_calibration(predict(NODE))
    unmeasured = summary_by_label(predict({"device": "gaudi2"}))["calibration"]
    assert "no microbenchmarks" in unmeasured


def test_citations_list_each_inherited_calibration_profile_and_no_unused_link():
    lines = format_sources(predict(NODE)).splitlines()
    device_profile, inherited = (line for line in lines if line.startswith("profile "))
    assert device_profile.startswith("profile h100: LL and NVLS")
    assert inherited.startswith("profile generic: default constants")
    assert "h100" not in inherited
    assert not any(line.startswith("inter-node") for line in lines)
