"""Omni-Path gets a warning, and ranges that reach NCCL's measured rate, until it is measured."""

import pytest

from rehearsal import Plan, calibrate, compare, scale, search, simulate
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan

CLUSTER = {
    "device": "a100-sxm4-80gb",
    "nodes": 4,
    "gpus_per_node": 8,
    "network": {"link": "omni-path-100", "nics_per_node": 4},
}
FSDP = Plan.from_mapping(
    {
        "model": {"name": "llama3-8b", "sequence_length": 4096},
        "batch": {"global": 64, "micro": 2},
        "parallelism": {"zero": 3, "recompute": "full"},
        "training": {"library": "hf-fsdp"},
        "cluster": CLUSTER,
    }
)
MEASURED_RATE = {"cluster.network.bus_bandwidth": "5.06 GB/s"}
ROLLOUT = {
    "prompts": 16,
    "samples_per_prompt": 4,
    "prompt_length": 64,
    "response_length": 32,
    "max_response_length": 64,
}


def has_warning(*texts):
    return "NCCL has reached only 5 to 11 GB/s" in " ".join(" ".join(texts).split())


def test_report_warns_and_asks_for_a_measurement_of_the_network():
    result = simulate(FSDP)
    on_infiniband = simulate(FSDP.replace(link="infiniband-edr"))
    assert result.step_time_s == pytest.approx(on_infiniband.step_time_s, rel=0.01)
    assert has_warning(*result.text().splitlines()[:10])
    assert has_warning(*result.notes)
    assert "measure two nodes" in result.text()


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"nics_per_node": 1},
        {"topology": "leaf-spine"},
        {"jitter": 0.05},
        {"scheme": "local-sgd", "workers": 4},
        {"objective": "grpo", "rollout": ROLLOUT, "seq_len": None, "micro": None},
    ],
    ids=["fsdp", "one nic", "graph", "jitter", "local sgd", "rl"],
)
def test_interval_reaches_the_step_at_the_measured_rate(changes):
    plan = FSDP.replace(changes)
    result = simulate(plan)
    slow_time = simulate(plan.replace(MEASURED_RATE)).step_time_s
    assert slow_time < result.interval_s[1] < 1.5 * slow_time
    (point,) = scale(plan, {"cluster.nodes": [4]}).points
    assert point.measures.interval_s == pytest.approx(result.interval_s)
    # Runs and RL steps estimate the slow end from one step.
    assert point.measures.host_ratios[1] == pytest.approx(slow_time / result.step_time_s, rel=0.2)


@pytest.mark.parametrize(
    "changes",
    [MEASURED_RATE, {"nodes": 1}, {"link": "infiniband-edr"}, {"cluster.profile": "jean-zay"}],
)
def test_no_warning_if_the_network_is_measured_or_unused(changes):
    plan = FSDP.replace(changes)
    assert not has_warning(*simulate(plan).notes)
    sweep = scale(plan, {"batch.micro": [2]})
    assert not has_warning(sweep.text())
    assert sweep.points[0].measures.host_ratios == (1, 1)


@pytest.mark.parametrize(
    ("changes", "time", "is_measured"),
    [({}, 9.1, True), ({"nodes": 1}, 11.5, False), ({"link": "infiniband-hdr"}, 3.0, False)],
)
def test_only_a_run_over_omni_path_measures_it(tmp_path, changes, time, is_measured):
    path = tmp_path / "site.toml"
    calibrate([(FSDP.replace(changes), time)], target=FSDP, trust_runs=True).save(path)
    result = simulate(FSDP.replace({"cluster.profile": str(path)}))
    assert has_warning(*result.notes) != is_measured
    assert (result.interval_s[1] < 1.1 * result.step_time_s) == is_measured


def test_equal_line_rates_do_not_bound_the_ratio_to_infiniband():
    sweep = scale(FSDP, {"link": ["infiniband-edr", "omni-path-100"]})
    slow_time = simulate(FSDP.replace(MEASURED_RATE)).step_time_s
    assert sweep.rows[1]["speedup_low"] == pytest.approx(sweep.rows[0]["step_time_s"] / slow_time)
    assert f"to {sweep.rows[1]['interval_high_s']:.3g} s)" in sweep.text()
    assert has_warning(sweep.text())
    assert has_warning(*sweep.to_json()["notes"])


def test_comparison_of_layouts_reaches_their_ratio_at_the_measured_rate():
    plans = FSDP, FSDP.replace(shard=8)
    comparison = compare(*plans)
    sharded, hybrid = (simulate(plan.replace(MEASURED_RATE)).step_time_s for plan in plans)
    assert comparison.to_json()["speedup_high"] > sharded / hybrid > 1.5
    assert has_warning(comparison.text())
    assert has_warning(*comparison.to_json()["notes"])


def test_search_names_the_layout_to_use_at_the_measured_rate():
    result = search(FSDP)
    fabric = result.to_json()["shared_fabric"]
    slow_time = simulate(result.best.replace(MEASURED_RATE)).step_time_s
    assert fabric["shared_fabric_step_time_s"] == pytest.approx(slow_time)
    assert fabric["robust_shared_fabric_step_time_s"] < slow_time
    assert has_warning(result.answer)
    assert "If NCCL reaches only 5.06 GB/s" in result.answer


def test_interval_of_a_collective_holds_the_measured_all_reduce():
    collective = {"pattern": "all-reduce", "size": "4 GB"}
    result = simulate(CollectivePlan.from_mapping({"collective": collective, "cluster": CLUSTER}))
    assert result.prediction.interval.around(result.prediction.time_s)[1] > 1.5312
    assert has_warning(result.text())
