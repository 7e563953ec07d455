"""Until Omni-Path is measured, NCCL has its known rate there, and ranges reach the line rate."""

import pytest

from rehearsal import Plan, calibrate, compare, scale, search, simulate
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from tests.findings import select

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
LINE_RATE = {"link": "infiniband-edr"}
ROLLOUT = {
    "prompts": 16,
    "samples_per_prompt": 4,
    "prompt_length": 64,
    "response_length": 32,
    "max_response_length": 64,
}


def test_fsdp_waits_for_the_network_and_the_report_asks_for_a_measurement():
    result = simulate(FSDP)
    assert result.step_time_s == pytest.approx(9.1, rel=0.05)
    assert result.breakdown.exposed_communication_s > result.breakdown.compute_s
    assert "measure two nodes" in " ".join(result.text().split())
    assert not select(result, "warning")
    assert "NCCL's known rate on omni-path-100, 5.06 GB/s per node" in result.text(explain=True)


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
def test_the_step_has_the_known_rate_and_its_interval_reaches_the_line_rate(changes):
    plan = FSDP.replace(changes)
    result = simulate(plan)
    stated = simulate(plan.replace(MEASURED_RATE))
    assert result.step_time_s == pytest.approx(stated.step_time_s, rel=0.01)
    fast_time = simulate(plan.replace(LINE_RATE)).step_time_s
    assert 0.5 * fast_time < result.interval_s[0] < 1.02 * fast_time
    (point,) = scale(plan, {"cluster.nodes": [4]}).points
    assert point.measures.interval_s == pytest.approx(result.interval_s)
    # Runs and RL steps estimate the fast end from their exposed communication.
    fast_end = point.measures.uncertainty.get_range("omni-path").low
    assert fast_end == pytest.approx(fast_time / result.step_time_s, rel=0.25)


@pytest.mark.parametrize(
    "changes", [MEASURED_RATE, {"nodes": 1}, LINE_RATE, {"cluster.profile": "jean-zay"}]
)
def test_no_range_if_the_network_is_measured_or_unused(changes):
    sweep = scale(FSDP.replace(changes), {"batch.micro": [2]})
    assert sweep.points[0].measures.uncertainty.get_range("omni-path") == (1, 1)


def test_a_stated_rate_replaces_the_known_one():
    stated = simulate(FSDP.replace(bus_bandwidth="46 GB/s")).step_time_s
    assert stated == pytest.approx(simulate(FSDP.replace(LINE_RATE)).step_time_s, rel=0.05)


@pytest.mark.parametrize(
    ("changes", "time", "is_measured"),
    [
        ({}, 9.1, True),
        ({}, 3.3, True),
        ({"nodes": 1}, 11.5, False),
        ({"link": "infiniband-hdr"}, 3.0, False),
    ],
)
def test_only_a_run_over_omni_path_measures_it(tmp_path, changes, time, is_measured):
    path = tmp_path / "site.toml"
    calibrate([(FSDP.replace(changes), time)], target=FSDP).save(path)
    result = simulate(FSDP.replace({"cluster.profile": str(path)}))
    assert result.step_time_s == pytest.approx(time if is_measured else 9.1, rel=0.05)
    assert (result.interval_s[0] > 0.8 * result.step_time_s) == is_measured


def test_infiniband_of_the_same_line_rate_is_faster_but_may_not_be():
    _, row = scale(FSDP, {"link": ["infiniband-edr", "omni-path-100"]}).rows
    assert row["speedup"] == pytest.approx(1 / 3, rel=0.05)
    assert row["speedup_high"] > 0.99


def test_comparison_of_layouts_reaches_their_ratio_at_the_line_rate():
    plans = FSDP, FSDP.replace(shard=8)
    comparison = compare(*plans).to_json()
    sharded, hybrid = (simulate(plan.replace(LINE_RATE)).step_time_s for plan in plans)
    assert comparison["speedup_low"] <= sharded / hybrid < 1.5 < comparison["speedup"]


def test_search_chooses_for_the_known_rate():
    best, stated = (search(plan).best for plan in (FSDP, FSDP.replace(MEASURED_RATE)))
    assert best.parallelism == stated.parallelism


def predict_all_reduce(cluster):
    collective = {"pattern": "all-reduce", "size": "4 GB"}
    return simulate(CollectivePlan.from_mapping({"collective": collective, "cluster": cluster}))


def test_a_collective_takes_the_time_in_the_log():
    prediction = predict_all_reduce(CLUSTER).prediction
    assert prediction.time_s == pytest.approx(1.5312, rel=0.05)
    assert prediction.uncertainty.interval.times(prediction.time_s).low < 0.2


def test_cpus_keep_the_line_rate():
    cluster = {"device": "xeon-phi-7250", "nodes": 4, "gpus_per_node": 1, "backend": "mpich"}
    times = [
        predict_all_reduce(cluster | {"network": {"link": link}}).prediction.time_s
        for link in ("omni-path-100", "infiniband-edr")
    ]
    assert times[0] == pytest.approx(times[1], rel=0.1)
