"""`calibrate` reads what `validate` wrote, and fits the site without the cost of eager kernels."""

import json
import re
import shlex
from pathlib import Path

import pytest

from rehearsal import Plan, PlanError, calibrate, compare_trace, load_example, simulate, validate
from rehearsal.calibration.backend.execution_options import ExecutionOptions
from rehearsal.calibration.backend.plan_support.plan_as_run import plan_for_backend
from rehearsal.calibration.backend.plan_support.plan_checks import check_runnable
from rehearsal.simulator.prediction.resolve import fits_in_memory, resolve_plan
from tests.calibration.from_training.calibration_helpers import exit_code, with_profile
from tests.calibration.from_training.made_up_backend import Site, use_site, with_half_the_rate
from tests.paths import ROOT

SHIPPED_PLANS = [
    "mlp-1gpu-small",
    "alexnet-8k20-hybrid",
    "alexnet-k20",
    "coates-11b-64gpu",
    "gpt-1.3b-leaf-spine",
    "gpt-175b-512gpu",
    "gpt-1t-3072gpu",
    "llama-480m-validation",
    "llama3-70b-64gpu",
    "llama3-8b-128gpu-fsdp",
    "llama3-8b-8gpu",
    "llama3.2-1b-parallelism",
    "offer-a",
    "offer-b",
    "offer-c",
    "qwen3-14b-lora",
    "qwen3-32b-run-cost",
    "resnet50-16gpu-ethernet",
    "scaling-alexnet",
    "scaling-gpt-1.3b",
    "scaling-resnet50",
]
# At half the rate, the backend's job takes at least a tenth longer.
NETWORK_BOUND_PLANS = [
    "scaling-alexnet",
    "coates-11b-64gpu",
    "gpt-1.3b-leaf-spine",
    "resnet50-16gpu-ethernet",
    "scaling-gpt-1.3b",
    "scaling-resnet50",
]
SHORTER_STEPS = {"gpt-1t-3072gpu": {"global": 96}}
SMALL = {"model.layers": 2, "sequence_length": 2048}
CURVE = {("nodes", "global"): [(1, 16), (2, 32)]}


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def calibrate_on(monkeypatch, site, plan, **options):
    """Validate a plan on a site, calibrate from the file, and return the calibration."""
    use_site(monkeypatch, site)
    validate(plan, device="cuda", out="validation.json", **options)
    calibration = calibrate([(plan, "validation.json")])
    calibration.save("site.toml")
    return calibration


def compute_error(plan, site):
    return simulate(with_profile(plan, "site.toml")).step_time_s / site.run(plan).step_time_s - 1


def can_calibrate_on_gpus(path):
    try:
        plan = resolve_plan(plan_for_backend(Plan.load(path), ExecutionOptions(device="cuda")))
        check_runnable(plan)
    except PlanError:
        return False
    is_other_kind = (
        plan.simulates_workers or plan.source.rollout or plan.built_cluster.device.is_cpu
    )
    return not is_other_kind and fits_in_memory(plan)


def test_the_laws_cover_every_shipped_plan_that_the_backend_can_run():
    paths = (ROOT / "plans").glob("*.toml")
    assert {path.stem for path in paths if can_calibrate_on_gpus(path)} == set(SHIPPED_PLANS)


@pytest.mark.parametrize("name", SHIPPED_PLANS)
def test_a_run_without_error_leaves_the_production_plan_where_it_was(monkeypatch, name):
    plan = load_example(name).replace(SHORTER_STEPS.get(name, {}))
    calibrate_on(monkeypatch, Site(), plan)
    assert abs(compute_error(plan, Site())) < 0.02
    peaks = (simulate(each).memory.total for each in (plan, with_profile(plan, "site.toml")))
    assert next(peaks) == pytest.approx(next(peaks), rel=0.02)


@pytest.mark.parametrize("name", NETWORK_BOUND_PLANS)
def test_a_run_at_half_the_rate_gives_that_sites_production_time(monkeypatch, name):
    plan = load_example(name)
    site = with_half_the_rate(plan)
    (run,) = calibrate_on(monkeypatch, site, plan).runs
    assert run.measured_s > 1.1 * run.before_s
    assert abs(compute_error(plan, site)) < 0.1


@pytest.mark.parametrize("has_profiler", [True, False])
def test_a_curve_of_the_example_gives_the_network_of_a_production_job(monkeypatch, has_profiler):
    network = {"link": "roce-100", "nics_per_node": 1}
    example = load_example("llama-480m-validation").replace(network)
    production = load_example("llama3-8b-128gpu-fsdp").replace(network, nodes=4, global_=64)
    site = with_half_the_rate(production, has_profiler=has_profiler)
    calibrate_on(monkeypatch, site, example, over=CURVE)
    assert site.run(production).step_time_s > 1.5 * simulate(production).step_time_s
    assert abs(compute_error(production, site)) < 0.1


def test_slow_eager_kernels_and_launches_stay_with_the_backends_job(monkeypatch):
    plan = load_example("llama3-8b-8gpu").replace(SMALL, tensor=1, sequence=None, zero=3)
    site = Site(factors={"site.elementwise": 1.6, "site.optimizer": 1.5, "site.host": 1.5})
    (run,) = calibrate_on(monkeypatch, site, plan).runs
    assert run.measured_s > 1.15 * run.before_s
    assert run.after_s == pytest.approx(run.measured_s, rel=0.02)
    assert abs(compute_error(plan, Site())) < 0.03


def test_slow_gemms_carry_over_to_another_model(monkeypatch):
    site = Site(factors={"site.gemm": 1.3})
    calibrate_on(monkeypatch, site, load_example("llama-480m-validation"), over={"gpus": [1, 8]})
    production = load_example("llama3-8b-8gpu")
    assert site.run(production).step_time_s > 1.1 * simulate(production).step_time_s
    assert abs(compute_error(production, site)) < 0.03


@pytest.mark.parametrize("verb", ["run", "validate"])
def test_a_result_of_release_0_8_is_fitted_with_the_attention_kernel_that_it_names(verb):
    as_run = {"model.kernels": "eager", "training.framework": "torch"}
    plan = load_example("llama3-8b-128gpu-fsdp")
    runs = []
    for nodes in (1, 2):
        small = plan.replace(nodes=nodes, global_=16 * nodes)
        time = simulate(small.replace(as_run, attention_kernel="cudnn")).step_time_s
        measured = {"engine": "torch", "step_time_s": time, "step_times_s": [time] * 5}
        measured |= {"samples_per_s": 16 * nodes / time, "world_size": 8 * nodes, "nodes": nodes}
        measured["environment"] = {"device": "NVIDIA H100 80GB HBM3", "attention": "cudnn"}
        measured["changed_keys"] = [{"key": key, "used": used} for key, used in as_run.items()]
        document = measured if verb == "run" else {"plans": [{"measured": measured}]}
        Path(f"{nodes}.json").write_text(json.dumps(document))
        runs.append((small, f"{nodes}.json"))
    calibrate(runs).save("site.toml")
    assert abs(compute_error(plan, Site())) < 0.002


@pytest.fixture
def plan_file(monkeypatch):
    use_site(monkeypatch, Site(has_profiler=False))
    load_example("llama-480m-validation").replace({"model.layers": 4}).save("plan.toml")
    return "plan.toml"


def test_the_next_step_is_a_command_that_fits_every_synchronous_point(plan_file, capsys):
    sweep = ["--over", "gpus=1,2", "--over", "scheme=all-reduce,local-sgd"]
    assert (
        exit_code(["validate", plan_file, "--device", "cuda", "--set", "model.layers=2", *sweep])
        == 0
    )
    command = shlex.split(re.search("simulate calibrate .+", capsys.readouterr().out)[0])
    assert command == ["simulate", "calibrate", "--from-run", plan_file, "validation.json"]
    assert exit_code([*command[1:], "--json"]) == 0
    result = json.loads(capsys.readouterr().out)
    assert [run["gpus"] for run in result["runs"]] == [1, 2]
    assert [run["before_s"] for run in result["runs"]] == pytest.approx(
        [run["measured_s"] for run in result["runs"]]
    )
    assert "gpus = 2, scheme = all-reduce" in result["runs"][1]["origin"]
    assert any("ignored 2 runs" in note for note in result["notes"])


def test_a_second_validation_keeps_the_first_file(plan_file):
    for num_gpus in (1, 2):
        validate(plan_file, device="cuda", overrides={"gpus": num_gpus}, out="validation.json")
    documents = (Path(name).read_text() for name in ("validation.json.1.bak", "validation.json"))
    sizes = [json.loads(text)["plans"][0]["measured"]["world_size"] for text in documents]
    assert sizes == [1, 2]


def test_each_plan_of_a_file_gets_its_own_runs(plan_file):
    plans = [Plan.load(plan_file).replace(gpus=2, zero=zero) for zero in (0, 3)]
    result = validate(plans, device="cuda", out="validation.json")
    for plan, comparison in zip(plans, result.details.comparisons, strict=True):
        (run,) = calibrate([(plan, "validation.json")]).runs
        assert run.measured_s == comparison.measured.step_time_s


def test_another_job_is_refused_but_the_cluster_may_be_described_later(plan_file):
    validate(plan_file, device="cuda", overrides={"device": "a100"}, out="validation.json")
    with pytest.raises(PlanError, match=r"model\.layers: the run has 4, but the plan has 3"):
        calibrate([(plan_file, "validation.json")], overrides={"model.layers": 3})
    calibration = calibrate([(plan_file, "validation.json")], overrides={"device": "h200"})
    assert 'device = "h200' in calibration.profile


def test_run_of_ranks_that_shared_a_gpu_is_refused(plan_file):
    validate(plan_file, device="cuda", out="validation.json")
    path = Path("validation.json")
    path.write_text(
        path.read_text("utf-8").replace('"losses": [', '"ranks_per_gpu": 2, "losses": [')
    )
    with pytest.raises(PlanError, match="ranks that shared a GPU"):
        calibrate([(plan_file, path)])


def test_validation_of_version_1_is_read_with_its_old_key_names(plan_file):
    Plan.load(plan_file).replace(lora_rank=4).save(plan_file)
    validate(plan_file, device="cuda", out="validation.json")
    text = Path("validation.json").read_text("utf-8")
    old_text = text.replace("model.lora_rank", "model.adapter_rank")
    assert old_text != text
    old_text = old_text.replace('"schema_version": 3', '"schema_version": 1')
    Path("validation.json").write_text(old_text, "utf-8")
    assert len(calibrate([(plan_file, "validation.json")]).runs) == 1


def test_compare_reads_the_point_that_has_the_plans_settings(plan_file):
    result = validate(plan_file, device="cuda", over={"micro": [1, 2]}, out="validation.json")
    comparison = compare_trace(Plan.load(plan_file).replace(micro=1), "validation.json")
    assert comparison.trace.step_time_s == result.rows[0]["measured_s"]


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ('"schema_version": 3', '"schema_version": 99', "schema_version"),
        ('"overrides": []', '"overrides": 3', "is damaged: overrides"),
        ('"samples_per_s"', '"other"', "missing or malformed entry: 'samples_per_s'"),
        ('"attention": "cudnn"', '"device": "H100 (mock)"', "mock GPU"),
        ("\n}\n", "", "is damaged"),
    ],
)
def test_a_damaged_validation_gets_one_message(plan_file, old, new, message):
    validate(plan_file, device="cuda", out="validation.json")
    path = Path("validation.json")
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new))
    with pytest.raises(PlanError, match=message):
        calibrate([(plan_file, path)])
