"""Plot contents, image formats, and the absence of global side effects."""

import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree as ET

import matplotlib as mpl
import pytest

from rehearsal import Plan, learn, plot_breakdown, plot_timeline, scale, simulate
from rehearsal.simulator.analyses.scaling.scaling_limit import TIME_COMPONENTS as PART_KEYS
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.output.plot.style import COMPONENT_STYLES, UnknownFormat
from tests.paths import ROOT

PNG_MAGIC = b"\x89PNG\r\n\x1a\n"


@pytest.fixture(scope="module")
def resnet() -> Plan:
    return Plan.load(ROOT / "plans" / "resnet50-16gpu-ethernet.toml")


@pytest.fixture(scope="module")
def gpt() -> Plan:
    return Plan.load(ROOT / "plans" / "gpt-175b-512gpu.toml")


@pytest.fixture(scope="module")
def result(resnet):
    return simulate(resnet, engine="analytical")


@pytest.fixture(scope="module")
def pipeline_result(gpt):
    return simulate(gpt, engine="analytical")


def svg_text(path: Path) -> str:
    """Return all text of an SVG file."""
    root = ET.fromstring(path.read_text(encoding="utf-8"))
    return "\n".join(
        "".join(element.itertext()) for element in root.iter() if element.tag.endswith("text")
    )


def test_every_time_component_has_a_name_and_a_colour():
    assert set(COMPONENT_STYLES) == set(PART_KEYS)


def test_breakdown_plot_labels_components_and_units(result, tmp_path):
    path = tmp_path / "parts.svg"
    plot_breakdown(result, path)
    text = svg_text(path)
    for expected in (
        *("ResNet-50 training", "compute", "exposed communication", "weights"),
        *("capacity", "[ms]", "[GiB]", "90% interval"),
    ):
        assert expected in text


def test_breakdown_plot_reports_oom(gpt, tmp_path):
    small_gpu_plan = gpt.replace({"cluster.device": "v100-sxm2-16gb"})
    plot_breakdown(simulate(small_gpu_plan, engine="analytical"), tmp_path / "parts.svg")
    assert "OOM: peak" in svg_text(tmp_path / "parts.svg")


@pytest.mark.parametrize("suffix", [".svg", ".png", ".PNG"])
def test_file_extension_selects_svg_or_png_output(result, tmp_path, suffix):
    path = tmp_path / f"parts{suffix}"
    plot_breakdown(result, path)
    assert (path.read_bytes()[:8] == PNG_MAGIC) == (suffix.lower() == ".png")


@pytest.mark.parametrize("name", ["parts.gif", "parts", "parts.svg.gz", ""])
def test_unknown_suffix_is_a_usage_error_that_lists_the_formats(result, tmp_path, name):
    path = tmp_path / name if name else name
    with pytest.raises(UnknownFormat, match=r"allowed: \.svg, \.png") as exc_info:
        plot_breakdown(result, path)
    assert isinstance(exc_info.value, RehearsalError)
    assert exc_info.value.exit_code == 2


@pytest.mark.parametrize("draw", [plot_breakdown, plot_timeline])
@pytest.mark.parametrize("suffix", [".svg", ".png"])
def test_plotting_the_same_result_twice_gives_identical_files(result, tmp_path, draw, suffix):
    first, second = tmp_path / f"one{suffix}", tmp_path / f"other{suffix}"
    draw(result, first)
    draw(result, second)
    assert first.read_bytes() == second.read_bytes()


def test_plotting_does_not_change_rcparams(result, tmp_path):
    before = dict(mpl.rcParams)
    plot_breakdown(result, tmp_path / "parts.svg")
    assert dict(mpl.rcParams) == before


def test_plotting_never_imports_pyplot(tmp_path):
    program = f"""
import sys
from rehearsal import *
plan = Plan.load("plans/mlp-1gpu-small.toml")
result = simulate(plan)
plot_breakdown(result, {str(tmp_path / "a.png")!r})
plot_timeline(result, {str(tmp_path / "b.svg")!r})
scale(plan, {{"batch.micro": [32, 64]}}).plot({str(tmp_path / "c.svg")!r})
print("matplotlib.pyplot" in sys.modules)
"""
    completed = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True, cwd=ROOT
    )
    assert completed.stdout.strip() == "False"


def test_dollar_signs_in_a_title_are_not_parsed_as_math(resnet, tmp_path):
    plan = resnet.replace({"title": "from $5 to $6_x^"})
    plot_breakdown(simulate(plan, engine="analytical"), tmp_path / "parts.svg")
    assert "from $5 to $6_x^" in svg_text(tmp_path / "parts.svg")


# -- timeline --------------------------------------------------------------------------


def test_a_short_timeline_is_drawn_in_one_panel(result):
    assert len(plot_timeline(result).axes) == 1


def test_long_timeline_shows_only_the_start_and_end_of_the_step(pipeline_result):
    start_axes, end_axes = plot_timeline(pipeline_result).axes
    assert start_axes.get_xlim()[0] == 0.0
    assert end_axes.get_xlim()[1] == pytest.approx(pipeline_result.step_time_s)
    assert start_axes.get_xlim()[1] <= end_axes.get_xlim()[0]


def test_a_timeline_names_stages_and_micro_batches(pipeline_result, tmp_path):
    plot_timeline(pipeline_result, tmp_path / "time.svg")
    lines = svg_text(tmp_path / "time.svg").splitlines()
    assert "stage 0 (64 GPUs)" in lines
    assert "forward" in lines
    last_microbatch = str(pipeline_result.job.plan.num_microbatches - 1)
    assert {"0", last_microbatch} <= set(lines)


def test_timeline_of_many_ranks_is_truncated_with_a_label(resnet, tmp_path):
    plan = resnet.replace({"cluster.nodes": 20, "batch.global": 80, "batch.micro": 1})
    result = simulate(plan, engine="analytical", is_folded=False)
    plot_timeline(result, tmp_path / "time.svg")
    assert "the first 64 of 80 simulated ranks" in svg_text(tmp_path / "time.svg")


def test_timeline_with_overlapped_tp_collectives_has_a_tensor_stream_and_plots(gpt):
    plan = gpt.replace(
        {
            "parallelism.overlap_tensor": True,
            "parallelism.tensor": 2,
            "parallelism.pipeline": 2,
            "cluster.nodes": 1,
            "cluster.gpus_per_node": 4,
            "parallelism.data": None,
            "batch.global": 2,
            "batch.micro": 1,
        }
    )
    result = simulate(plan, engine="analytical", is_folded=False)
    assert "tensor" in {span.stream for span in result.timeline.spans}
    plot_timeline(result)


def test_timeline_with_hsdp_has_gather_and_reduce_streams_and_plots(resnet):
    hybrid = {"parallelism.zero": 3, "parallelism.shard": 8}
    result = simulate(resnet.replace(hybrid), engine="analytical")
    streams = {span.stream for span in result.timeline.spans}
    assert streams == {"compute", "gather", "reduce", "data"}
    plot_timeline(result)


# -- scaling ---------------------------------------------------------------------------


def test_a_scaling_plot_has_the_throughput_against_the_size(resnet, tmp_path):
    scaling = scale(resnet, {"cluster.nodes": [1, 2, 4]}, show="throughput")
    (axes,) = scaling.plot(tmp_path / "curve.svg").axes
    curve, linear = (list(line.get_ydata()) for line in axes.lines)
    assert curve == [row["samples_per_s"] for row in scaling.rows]
    assert linear == pytest.approx([curve[0] * nodes for nodes in (1, 2, 4)])
    assert all(text in svg_text(tmp_path / "curve.svg") for text in ("samples/s", "nodes"))


def test_scaling_plot_says_when_no_point_can_run(gpt, tmp_path):
    scale(gpt, {"cluster.nodes": [1, 3]}).plot(tmp_path / "none.svg")
    assert "No point has a known step time" in svg_text(tmp_path / "none.svg")


@pytest.mark.parametrize("weak", [False, True])
def test_scaling_plot_marks_oom_points(gpt, tmp_path, weak):
    over = {"cluster.nodes": [32, 64], "parallelism.tensor": [2, 8]}
    scaling = scale(gpt, over, weak=weak)
    assert {point.status for point in scaling.points} == {"out_of_memory", "completed"}
    scaling.plot(tmp_path / "curve.svg")
    assert "OOM" in svg_text(tmp_path / "curve.svg")


def test_timeline_draws_each_pass_as_one_box_even_on_an_explicit_network_topology(gpt):
    plan = gpt.replace(
        {
            "model.layers": 4,
            "parallelism.tensor": 4,
            "parallelism.pipeline": 2,
            "parallelism.data": None,
            "cluster.nodes": 4,
            "cluster.gpus_per_node": 2,
            "batch.global": 4,
            "batch.micro": 1,
        }
    )
    star = plan.replace({"cluster.network.topology": "star"})
    labels = [
        sorted(text.get_text() for text in plot_timeline(simulate(variant)).axes[0].texts)
        for variant in (plan, star)
    ]
    assert labels[0] == labels[1] == sorted("0123" * 4)


def test_bars_are_labelled_by_value_and_an_outlier_is_cut_off():
    job = {"model": "gpt2", "global": 16, "gpu": "h100", "nodes": 2, "tokens": 1e9, "title": "$^$"}
    links = ["infiniband-ndr", "infiniband-edr", "ethernet-1"]
    sweep = scale(job, {"link": links, "micro": [1]})
    figure = sweep.plot()
    (axes,) = figure.axes
    assert {label.get_text() for label in axes.get_yticklabels()} == set(links)
    assert sweep.rows[2]["step_time_s"] > 10 * sweep.rows[0]["step_time_s"]
    assert axes.texts[0].get_position()[0] > axes.get_xlim()[1] / 4
    assert all("$" in text.get_text() for text in axes.texts)
    assert not any(text.get_parse_math() for text in (*axes.texts, *figure.texts))
    assert len(scale([job, job], {"link": links}).plot().axes[0].texts) == 2 * 3


def test_plots_of_a_relaxed_scheme_name_the_plan_and_tell_its_variants_apart():
    plan = Plan(title="Mine", model="resnet18", batch={"global": 16}, gpu="h100", gpus_per_node=2)
    local = plan.replace(scheme="local-sgd", period=2)

    (legend,) = learn([plan, local], batches=4, rates=[0.1]).plot().legends

    labels = [text.get_text() for text in legend.get_texts()]
    assert labels[:2] == ["all-reduce", "local-sgd, period = 2"]
    assert simulate(local).plot().get_suptitle().startswith("Mine")


def test_timeline_draws_a_pass_of_fsdp_as_one_box_rather_than_one_per_layer():
    plan = Plan(model="llama3-8b", batch={"global": 8}, gpu="h100", gpus_per_node=8, zero=3)
    (axes,) = plot_timeline(simulate(plan)).axes
    assert [text.get_text() for text in axes.texts] == ["0", "0"]
