"""The first lines of the report answer the question."""

from pathlib import Path

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.output.reporting import summary
from rehearsal.simulator.output.reporting.sources import sources

NODE = {"device": "h100", "devices_per_node": 8}


def predicted(cluster, **tables):
    plan = {
        "model": {"name": "llama3-8b", "layers": 2},
        "batch": {"global": 64, "micro": 1},
        "cluster": cluster,
        **tables,
    }
    return simulate(Plan.from_mapping(plan), engine="analytical")


def lines_of(result):
    rows = summary.summary_text(result).splitlines()
    return {row[:15].strip(): row[15:] for row in rows}


def test_the_summary_starts_with_memory_time_and_throughput_per_gpu():
    result = predicted(NODE)
    lines = lines_of(result)
    assert list(lines)[:5] == ["memory", "step time", "throughput", "MFU", "bottleneck"]
    per_gpu = 64 * 8192 / result.step_time_s / 8
    assert lines["throughput"].startswith(f"{per_gpu:,.0f} tokens/s per GPU")


@pytest.mark.parametrize(
    ("device", "noun"), [("mi300x", "GPU"), ("tpu-v4", "TPU"), ("xeon-8480", "CPU")]
)
def test_devices_are_called_what_they_are(device, noun):
    assert f"per {noun}" in lines_of(predicted({"device": device}))["memory"]


@pytest.mark.parametrize("attention", ["flash", "materialized"])
def test_causal_mfu_drops_half_of_the_attention_flops(attention):
    """PaLM's appendix B counts 12 L h s FLOPs per token for the full matrix."""
    model = {"name": "llama3-8b", "layers": 2, "attention": attention}
    result = predicted(NODE, model=model)
    masked = 6 * 2 * 4096 * 8192 * result.tokens_per_s / result.world_size
    assert 1 - result.causal_mfu / result.mfu == pytest.approx(masked / result.device_flop_per_s)


def test_causal_mfu_is_shown_only_where_it_differs():
    def mfu_line(tokens):
        model = {"name": "llama3-8b", "layers": 2, "sequence_length": tokens}
        return lines_of(predicted(NODE, model=model))["MFU"]

    assert "causal" in mfu_line(32768)
    assert "causal" not in mfu_line(512)


def test_a_slow_network_is_named_as_the_bottleneck():
    cluster = {**NODE, "nodes": 2, "network": {"link": "ethernet-10"}}
    line = lines_of(predicted(cluster))["bottleneck"]
    assert line.startswith("exposed communication")
    assert "DP all-reduce" in line


@pytest.mark.parametrize(
    ("cluster", "warning"),
    [
        ({"device": "h100"}, "each of the 8 nodes has only 1 GPU"),
        ({**NODE, "network": {"link": "ethernet-100"}}, "8 GPUs of a node share 1 NIC"),
        ({"device": "h100", "devices_per_node": 1}, None),
        ({**NODE, "network": {"link": "ethernet-100", "adapters_per_node": 1}}, None),
        (NODE, None),
    ],
)
def test_surprising_defaults_get_a_warning(cluster, warning):
    result = predicted({**cluster, "nodes": 8})
    shown = lines_of(result).get("WARNING")
    if warning is None:
        assert shown is None
    else:
        assert warning in shown
        assert shown in result.notes


def test_the_calibration_line_tells_fitted_from_unfitted_profiles():
    assert "kernels from microbenchmarks" in lines_of(predicted(NODE))["calibration"]
    unmeasured = lines_of(predicted({"device": "mi250x"}))["calibration"]
    assert "no microbenchmarks" in unmeasured


def test_sources_list_each_inherited_profile_and_no_unused_link():
    lines = sources(predicted(NODE)).splitlines()
    own, inherited = (line for line in lines if line.startswith("profile "))
    assert own.startswith("profile h100: LL and NVLS")
    assert inherited.startswith("profile generic: default constants")
    assert "h100" not in inherited
    assert not any(line.startswith("inter-node") for line in lines)


def test_the_accuracy_line_quotes_the_first_scores_of_the_manual():
    page = (Path(__file__).parents[2] / "docs" / "accuracy.md").read_text("utf-8")
    for figure in (summary.NEW_JOB_ERROR, summary.NEW_JOB_COVERAGE):
        assert f"| {100 * figure:.0f} % |" in page
    assert f"{summary.NEW_JOB_ERROR:.0%}" in lines_of(predicted(NODE))["accuracy"]
