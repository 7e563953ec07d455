"""Score files of kernels and kernel classes, and the bounds of the bundled ones."""

import json
from pathlib import Path

import pytest

from rehearsal import calibration
from rehearsal.calibration.score_files.parser import read_score_files
from rehearsal.calibration.scoring.file_scores import exceeded_bounds
from rehearsal.calibration.scoring.score import score_files
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.kernel_classes import kernel_class_times
from rehearsal.simulator.prediction.step.job import build_job
from tools.fitting.observed_step_times import sample_observations

COMPONENT_FILES = sorted((Path(calibration.__file__).parent / "components").glob("*.toml"))
CLUSTER = '[plan.cluster]\ndevice = "h100-sxm5-80gb"\n'
GEMM = 'operator = "gemm", rows = 8192, columns = 8192, inner = 8192'
MODEL = {
    "family": "llama",
    "layers": 2,
    "hidden": 1024,
    "heads": 8,
    "feed_forward": 4096,
    "sequence_length": 2048,
    "vocabulary": 32000,
}


@pytest.mark.parametrize("path", COMPONENT_FILES, ids=lambda path: path.stem)
def test_bundled_components_are_within_their_bounds(path):
    (file_score,) = score_files([path]).files
    assert file_score.file.bounds.statistics, "add [bounds] to the file"
    assert [score.reason for score in file_score.rows if not score.main] == []
    assert exceeded_bounds(file_score) == []


def write_kernels(tmp_path, *kernels, head="", settings=""):
    rows = "".join(
        f"[[row]]\nset = {{ {settings} kernel = {{ {kernel} }} }}\n"
        'measured = { kernel_time_s = "1 ms" }\n'
        for kernel in kernels
    )
    path = tmp_path / "kernels.toml"
    path.write_text(f"{head}[plan.kernel]\n{CLUSTER}{rows}")
    return path


def predict(tmp_path, *kernels, settings=""):
    (file_score,) = score_files([write_kernels(tmp_path, *kernels, settings=settings)]).files
    assert [score.reason for score in file_score.rows if not score.main] == []
    return [score.main.predicted for score in file_score.rows]


def build_step(devices=1, **parallelism):
    mapping = {
        "model": MODEL,
        "cluster": {"device": "h100-sxm5-80gb", "gpus_per_node": devices},
        "batch": {"global": 2, "micro": 2 // devices},
        "parallelism": parallelism,
    }
    return build_job(resolve_plan(Plan.from_mapping(mapping)))


def test_a_kernel_in_a_step_takes_the_time_that_the_step_gives_it(tmp_path):
    attention, loss = predict(
        tmp_path,
        'operator = "attention", batch = 2, heads = 8, tokens = 2048, key_width = 128,'
        ' direction = "both", in_step = true',
        'operator = "cross-entropy", rows = 4096, columns = 32000, direction = "both",'
        " in_step = true",
    )
    times = kernel_class_times(build_step())
    assert (2 * attention, loss) == pytest.approx((times["attention"], times["loss"]))


def test_a_kernel_alone_has_no_site_slowdown(tmp_path):
    profile = tmp_path / "slow.toml"
    profile.write_text('base = "h100"\nbasis = "test"\n[parameters]\n"site.compute" = 2.0\n')
    kernels = (GEMM, f"{GEMM}, in_step = true")
    alone, in_step = predict(tmp_path, *kernels)
    on_slow_site = predict(tmp_path, *kernels, settings='cluster.profile = "slow.toml",')
    assert on_slow_site == pytest.approx([alone, 2 * in_step])
    assert 0.6 < 2 * 8192**3 / alone / 989e12 < 0.85


def test_gemm_directions_batches_and_dtypes(tmp_path):
    forward, backward, both, batched = predict(
        tmp_path,
        GEMM,
        f'{GEMM}, direction = "backward"',
        f'{GEMM}, direction = "both"',
        f"{GEMM}, batch = 4",
    )
    assert [backward, both, batched] == pytest.approx([n * forward for n in (2, 3, 4)], rel=0.1)
    (fp8,) = predict(tmp_path, GEMM, settings='training.precision = "fp8",')
    (fp32,) = predict(tmp_path, GEMM, settings='training.precision = "fp32",')
    assert 1.3 * fp8 < forward < fp32 / 10


@pytest.mark.parametrize(
    "kernel",
    [
        *(
            f'operator = "{name}", columns = 8192, rows = 16384*'
            for name in ("rms-norm", "layer-norm", "swiglu", "gelu", "residual", "cross-entropy")
        ),
        'operator = "rope", heads = 32, kv_heads = 8, key_width = 128, tokens = 32768*',
        (
            'operator = "attention", heads = 32, key_width = 192, value_width = 128, tokens = 4096,'
            " causal = false, batch = 4*"
        ),
        'operator = "grouped-gemm", rows = 4096, columns = 4096, inner = 4096, experts = 8*',
        (
            'operator = "convolution", channels_in = 256, channels_out = 256, height = 56,'
            " width = 56, kernel_height = 3, kernel_width = 3, padding = 1, batch = 64*"
        ),
        'operator = "stream", bytes = 1000000000*',
    ],
    ids=lambda kernel: kernel.split('"')[1],
)
def test_ten_times_the_work_takes_ten_times_as_long(tmp_path, kernel):
    small, large = predict(tmp_path, kernel.replace("*", ""), kernel.replace("*", "0"))
    assert large == pytest.approx(10 * small, rel=0.25)


def test_operators_of_a_model_are_selected_by_name(tmp_path):
    kernels = (
        f'operator = "model", batch = 32, select = "{s}"' for s in ("pool*", "fc", "pool*,fc")
    )
    pool, linear, both = predict(tmp_path, *kernels, settings='model.name = "resnet-50",')
    assert both == pytest.approx(pool + linear)


def test_kernel_classes_add_up_to_the_kernel_time_of_each_stage():
    job = build_step(2, pipeline=2)
    stages = [kernel_class_times(job, stage=stage) for stage in (0, 1)]
    assert "loss" not in stages[0]
    assert kernel_class_times(job)["loss"] == pytest.approx(stages[1]["loss"] / 2)
    compute_time = sum(
        count * job.timings[sequence].compute_time
        for sequence, ranks, count in job.workload.iter_calls()
        if 1 in ranks
    )
    assert sum(stages[1].values()) == pytest.approx(compute_time)


def test_csv_rows_are_grouped_and_bounded_in_every_output(tmp_path):
    (tmp_path / "t.csv").write_text("id,gpu,m,us\na,h100,8192,1600\nb,a100,8192,100\nc,a100,64,1\n")
    path = tmp_path / "t.toml"
    path.write_text(
        'table = "t.csv"\ngroup_by = "cluster.device"\n'
        "[bounds]\nmedian = 0.5\nrows = { c = 1000 }\n"
        '[plan.kernel]\noperator = "gemm"\ncolumns = 8192\ninner = 8192\n'
        '[columns]\nid = "id"\ngpu = "cluster.device"\nm = "kernel.rows"\n'
        'us = { to = "measured.kernel_time_s", scale = 1e-6 }\n'
    )
    report = score_files([path])
    (content,) = json.loads(json.dumps(report.to_json()))["files"]
    assert {name: group["rows"] for name, group in content["groups"].items()} == {
        "h100": 1,
        "a100": 2,
    }
    (exceeded,) = content["exceeded_bounds"]
    assert exceeded.startswith("a100: median")
    assert exceeded in report.text()
    assert "| `t` | a100 | 2 |" in report.markdown()


def test_components_enter_no_step_statistic_or_fit(tmp_path):
    paths = [
        write_kernels(tmp_path, GEMM),
        COMPONENT_FILES[0].with_name("trace-kernel-classes.toml"),
    ]
    report = score_files(paths)
    assert (report.regimes, report.covered, report.memory.text()) == ({}, {}, "")
    assert list(sample_observations(read_score_files(paths))) == []


@pytest.mark.parametrize(
    ("kernel", "message"),
    [
        ('operator = "gemn"', "kernel.operator: unknown operator 'gemn'; allowed: gemm"),
        ('operator = "gemm", rows = 1', "kernel.inner: is missing; gemm needs rows, columns"),
        (f"{GEMM}, heads = 2", "kernel.heads: is not a key of gemm"),
        (f"{GEMM}, batch = 0", "kernel.batch: "),
        (f'{GEMM}, direction = "up"', "kernel.direction: expected 'forward'"),
        ('operator = "gelu", rows = 8, columns = 8, direction = "weight"', "has no kernel in"),
    ],
)
def test_an_invalid_kernel_row_says_why(tmp_path, kernel, message):
    (file_score,) = score_files([write_kernels(tmp_path, GEMM, kernel)]).files
    (invalid,) = file_score.invalid
    assert "kernels.toml:7:1" in invalid.reason
    assert message in invalid.reason


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[plan.kernel]\n[[row]]\nmeasured.step_time_s = 1", "allowed: kernel_time_s"),
        ("[plan.model]\n[[row]]\nmeasured.kernel_time_s = 1", r"add the table \[plan.kernel\]"),
        ("[plan]\n[[row]]\nmeasured = { step_time_s = 1, loss_time_s = 1 }", "its own file"),
        ("bounds.rows.x = 1\n[plan]\n[[row]]\nmeasured.loss_time_s = 1", "is not a row id"),
        ("bounds.mean = 1\n[plan]\n[[row]]\nmeasured.loss_time_s = 1", "unknown key 'mean'"),
        ("group_by = 1\n[plan]\n[[row]]\nmeasured.loss_time_s = 1", "list of plan keys"),
    ],
)
def test_an_invalid_component_file_is_rejected(tmp_path, text, message):
    path = tmp_path / "bad.toml"
    path.write_text(text)
    with pytest.raises(PlanError, match=message):
        score_files([path])
