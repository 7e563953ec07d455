"""Offloading to a host that nobody has measured widens intervals, ranges and OOM advice."""

from html import unescape

import pytest

from rehearsal import Plan, calibrate, compare, scale, search, simulate
from rehearsal.simulator.prediction.intervals.table import load_table

OFFLOADED = Plan.from_mapping(
    {
        "model": {"name": "falcon-7b", "sequence_length": 4096},
        "batch": {"global": 16, "micro": 2},
        "parallelism": {"zero": 2, "recompute": "full"},
        "training": {"library": "deepspeed", "offload": True},
        "cluster": {"device": "a100-sxm4-40gb", "gpus_per_node": 8},
    }
)
ON_GPU = OFFLOADED.replace({"training.offload": False, "zero": 3})
ONE_GPU = Plan.from_mapping(
    {
        "model": {"name": "llama3-8b", "sequence_length": 128},
        "batch": {"global": 1, "micro": 1},
        "parallelism": {"zero": 2, "recompute": "full"},
        "training": {"library": "deepspeed"},
        "cluster": {"device": "a100", "gpus_per_node": 1},
    }
)
TWO_NODES = {"nodes": 2, "global": 32}
WARNING = f"{load_table().unknowns['offloading'].title} (time x"


def has_warning(*texts):
    return WARNING in " ".join(" ".join(texts).split())


def write_profile(folder, text):
    path = folder / "site.toml"
    path.write_text(f'format = 6\nbasis = "a test"\nbase = "a100"\n{text}')
    return {"cluster.profile": str(path)}


def fit_profile(folder, plan, time, **options):
    path = folder / "site.toml"
    calibrate([(plan, time)], target=plan, **options).save(path)
    return {"cluster.profile": str(path)}


@pytest.fixture
def typical_host(tmp_path):
    """Return a profile that states the typical host, so that only ranges change."""
    return write_profile(
        tmp_path, '[parameters]\n"site.cpu_optimizer" = 1.0\n"site.host_copy" = 1.0'
    )


@pytest.mark.parametrize(
    ("changes", "measured"), [({}, 9.60), ({"zero": 3, "offload_parameters": True}, 13.70)]
)
def test_interval_holds_the_steps_that_the_slow_host_is_fitted_to(changes, measured):
    result = simulate(OFFLOADED.replace(changes))
    assert result.step_time_s < measured / 2
    assert measured < result.interval_s[1] < 2 * measured


def test_job_without_offloading_has_no_such_unknown():
    result = simulate(ON_GPU)
    assert "offloading" not in [effect.name for effect in result.unknowns]
    assert not has_warning(result.text())


def test_every_output_of_a_prediction_names_the_assumption():
    result = simulate(OFFLOADED)
    assert has_warning(result.text())
    assert has_warning(unescape(result.to_html()))
    assert "measure the job on one full node" in " ".join(result.text().split())


@pytest.mark.parametrize(
    "plan",
    [
        OFFLOADED,
        OFFLOADED.replace({"library": "megatron-lm", "zero": 1}),
        ON_GPU.replace({"library": "hf-fsdp", "offload_parameters": True}),
        ON_GPU.replace({"offload_activations": True, "recompute": "none"}),
        OFFLOADED.replace(TWO_NODES | {"jitter": 0.05}),
        OFFLOADED.replace(TWO_NODES | {"topology": "ring"}),
        ON_GPU.replace(
            TWO_NODES | {"scheme": "diloco", "workers": 2, "period": 4, "outer_step": "host"}
        ),
        Plan.from_mapping(
            {
                "model": {"name": "qwen2.5-1.5b"},
                "batch": {"global": 16},
                "training": {"library": "hf-fsdp", "objective": "grpo"},
                "rollout": {
                    "prompts": 4,
                    "samples_per_prompt": 4,
                    "prompt_length": 64,
                    "response_length": 32,
                    "max_response_length": 64,
                    "offload": ["weights", "optimizer", "reference"],
                },
                "cluster": {"device": "a100", "gpus_per_node": 2},
            }
        ),
    ],
    ids=["deepspeed", "megatron", "fsdp", "activations", "jitter", "graph", "outer step", "rl"],
)
def test_every_kind_of_offloading_widens_unless_the_host_is_stated(plan, typical_host):
    unknown, stated = simulate(plan), simulate(plan.replace(typical_host))
    assert unknown.step_time_s == pytest.approx(stated.step_time_s)
    assert unknown.interval_s[1] > 1.2 * stated.interval_s[1]
    assert unknown.interval_s[0] <= stated.interval_s[0]
    assert has_warning(unknown.text())
    assert not has_warning(stated.text())
    (row,) = scale(plan, {"batch.global": [plan.batch.global_]}).rows
    assert (row["interval_low_s"], row["interval_high_s"]) == pytest.approx(unknown.interval_s)


def test_profile_with_its_own_host_has_no_range(tmp_path):
    host = '[host]\ndevice = "12 GB/s"\nroot = "24 GB/s"\nper_root = 2\nsum = "50 GB/s"'
    result = simulate(OFFLOADED.replace(write_profile(tmp_path, host)))
    assert "offloading" not in [effect.name for effect in result.unknowns]


def test_measured_step_narrows_the_interval_of_another_layout(tmp_path):
    profile = fit_profile(tmp_path, OFFLOADED, 9.6, trust_runs=True)
    result = simulate(OFFLOADED.replace(profile | {"zero": 3}))
    unmeasured = simulate(OFFLOADED.replace(zero=3))
    slow_end = unmeasured.interval_s[1] / unmeasured.step_time_s
    assert result.interval_s[1] / result.step_time_s < slow_end / 2
    assert not has_warning(result.text())


def test_run_with_a_short_cpu_step_measures_only_its_own_job(tmp_path):
    large_batch = OFFLOADED.replace({"global": 512})
    assert "offloading" in [effect.name for effect in simulate(large_batch).unknowns]
    profile = fit_profile(tmp_path, large_batch, simulate(large_batch).step_time_s)
    assert not has_warning(simulate(large_batch.replace(profile)).text())
    assert simulate(OFFLOADED.replace(profile)).interval_s[1] > 9.6


def test_suspected_run_does_not_count_the_slow_host_twice(tmp_path):
    result = simulate(OFFLOADED.replace(fit_profile(tmp_path, OFFLOADED, 9.6)))
    assert 9.6 < result.interval_s[1] < simulate(OFFLOADED).interval_s[1]


@pytest.mark.parametrize(
    ("run", "time"), [(ON_GPU, 2.86), (OFFLOADED.replace(lora_rank=16), 2.2)], ids=["none", "lora"]
)
def test_run_that_hardly_offloads_says_nothing_about_the_host(tmp_path, run, time):
    result = simulate(OFFLOADED.replace(fit_profile(tmp_path, run, time)))
    assert result.interval_s[1] > 9.6
    assert has_warning(result.text())


def test_range_of_a_ratio_holds_the_measured_cost_of_offloading(typical_host):
    over = {"training.offload": [False, True]}
    unknown, stated = (scale(plan, over) for plan in (ON_GPU, ON_GPU.replace(typical_host)))
    assert unknown.rows[1]["speedup_low"] < 2.86 / 13.70 < stated.rows[1]["speedup_low"]
    assert has_warning(unknown.text())
    assert unknown.rows[1]["largest_unknown"] == "offloading"
    assert not has_warning(stated.text())


def test_slow_pcie_of_one_plan_does_not_cancel_the_slow_host_of_another(typical_host):
    def find_low_end(changes):
        first = ON_GPU.replace({"device": "a100-pcie-40gb", **changes})
        return compare(first, OFFLOADED.replace(changes)).to_json()["speedup_low"]

    assert find_low_end({}) < 0.5 * find_low_end(typical_host)


def test_small_lead_that_a_slow_host_reverses_is_not_called_probable(typical_host):
    def describe(changes):
        slower = ON_GPU.replace({"micro": 1, "global": 64, **changes})
        faster = OFFLOADED.replace({"global": 64, **changes})
        return " ".join(compare(slower, faster).text().split())

    assert "probably faster" in describe(typical_host)
    assert "probably faster" not in describe({})
    assert has_warning(describe({}))


def test_search_warns_if_its_layouts_offload():
    assert has_warning(search(OFFLOADED).to_json()["answer"])


def test_search_that_advises_offloading_gives_the_time_on_a_slow_host():
    answer = " ".join(search(ONE_GPU).answer.split())
    assert "with training.offload = true, a layout fits" in answer
    assert "on a slow host" in answer


def test_oom_advice_gives_the_time_on_a_slow_host(typical_host, tmp_path):
    result = simulate(ONE_GPU)
    remedy = result.to_json()["remedy"]
    assert f"time x {remedy['slow_host_ratio']:.1f} on a slow host" in " ".join(
        result.text().split()
    )
    assert "on a slow host" not in simulate(ONE_GPU.replace(typical_host)).text()
    slow = '[parameters]\n"site.cpu_optimizer" = 8.0\n"site.host_copy" = 8.0'
    on_slow_host = simulate(ONE_GPU.replace(remedy["change"] | write_profile(tmp_path, slow)))
    assert remedy["slow_host_ratio"] == pytest.approx(on_slow_host.step_time_s / result.step_time_s)
