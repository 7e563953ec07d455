"""A rate between nodes that was measured or stated is the rate that predictions follow."""

import tomllib
from dataclasses import replace
from operator import truediv
from pathlib import Path

import pytest

from rehearsal import Plan, PlanError, calibrate, calibrate_links, scale, simulate
from rehearsal.simulator.output.reporting.calibration_notes import list_fit_findings
from rehearsal.simulator.planning.text.toml_writer import to_toml
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.simulator.prediction.sweeping.ratio_range import speedup_range
from tests.findings import describe
from tests.twins.twin import calibrate_twin, generate_twin

# Microseconds by size. The model's own, for one roce-25 NIC that reaches 15 Gbit/s.
SLOW_ROCE = {2**10: 40.6, 2**14: 79.7, 2**18: 248.3, 2**22: 2527.8, 2**26: 39000, 2**30: 676718.1}
TRUE_ROCE = {"link": "roce-25", "bandwidth": "15 Gbit/s"}
# Two a3 nodes over sockets (elideng-sg/hypercomputer-internode-deepdive, assets/lab-06).
SOCKETS = {64: 275, 2**12: 213, 2**18: 429, 2**21: 668, 2**24: 2213, 2**27: 11476, 2**30: 70382}
HDR = {"link": "infiniband-hdr"}
FSDP = {"model.name": "llama3-8b", "model.sequence_length": 4096, "zero": 3, "global": 32}


def cluster(nodes, profile, network, device="h100"):
    table = {"device": device, "nodes": nodes, "gpus_per_node": 8}
    if profile:
        table["profile"] = str(profile)
    if network:
        table["network"] = network
    return table


def job(nodes, profile=None, **network):
    return Plan.from_mapping(
        {
            "model": {"name": "llama3.2-1b", "sequence_length": 2048},
            "batch": {"global": 32 * nodes, "micro": 2},
            "parallelism": {"zero": 0, "recompute": "none"},
            "cluster": cluster(nodes, profile, network),
        }
    )


def step(nodes, profile=None, **network):
    return simulate(job(nodes, profile, **network)).step_time_s


def all_reduce(profile=None, size="1 GiB", device="h100", **network):
    collective = {"pattern": "all-reduce", "size": size}
    tables = {"collective": collective, "cluster": cluster(2, profile, network, device)}
    return predict_collective(CollectivePlan.from_mapping(tables))


def caveats(*plans):
    return " ".join(describe(list_fit_findings(plans)))


def fit_log(folder, times, nodes=2, **overrides):
    lines = ["# all_reduce_perf"]
    lines += [f"# Rank {r} Pid 1 on n{r // 8} device {r % 8} [0] H100" for r in range(8 * nodes)]
    for size, time in times.items():
        rate = size / time / 1e3
        lines.append(f"{size} 1 float sum -1 {time} {rate:.2f} {rate * (2 - 0.25 / nodes):.2f} 0")
    (folder / "log").write_text("\n".join(lines))
    calibrate_links(folder / "log", folder / "links.toml", overrides=overrides)
    return folder / "links.toml"


def fit_measurements(folder, *runs):
    calibration = calibrate(runs, target=runs[0][0])
    calibration.save(folder / "site.toml")
    return folder / "site.toml", calibration


@pytest.fixture(scope="module")
def unnamed(tmp_path_factory):
    return fit_log(tmp_path_factory.mktemp("unnamed"), SLOW_ROCE)


@pytest.fixture(scope="module")
def named(tmp_path_factory):
    return fit_log(tmp_path_factory.mktemp("named"), {2**30: SLOW_ROCE[2**30]}, link="roce-25")


@pytest.fixture(scope="module")
def two_runs(tmp_path_factory):
    """The times are those of one NIC of 150 Gbit/s, and of kernels that are 20 % slower."""
    return fit_measurements(
        tmp_path_factory.mktemp("runs"), (job(1, **HDR), 0.235), (job(2, **HDR), 0.537)
    )


def test_fit_of_an_unnamed_link_holds_on_the_link_that_a_plan_names(unnamed):
    for network in ({}, {"link": "roce-25"}, {"bandwidth": "25 Gbit/s"}, TRUE_ROCE):
        assert step(16, unnamed, **network) == pytest.approx(6.1, rel=0.05)
        assert not caveats(job(16, unnamed, **network))


def test_unnamed_line_rate_is_capped_but_never_scaled(unnamed):
    assert step(16, unnamed, link="roce-10") == pytest.approx(step(16, link="roce-10"), rel=0.1)
    assert "caps the measured 1.7" in caveats(job(16, unnamed, link="roce-10"))
    assert step(16, unnamed, link="infiniband-xdr") == pytest.approx(step(16, unnamed), rel=0.02)
    assert "is kept on NICs that could" in caveats(job(16, unnamed, link="infiniband-xdr"))


def test_fit_far_below_a_guessed_link_asks_for_the_link(tmp_path, capsys):
    fit_log(tmp_path, {2**30: SLOW_ROCE[2**30]})
    assert "name your link" in capsys.readouterr().err


def test_named_line_rate_is_the_default_and_is_scaled_with_a_warning(named):
    assert job(16, named).cluster.network.link == "roce-25"
    assert all_reduce(named).time_s == pytest.approx(0.677, rel=0.02)
    assert all_reduce(named, link="roce-50").time_s == pytest.approx(0.677 / 2, rel=0.02)
    assert "scaled up from 1 x roce-25" in caveats(job(16, named, link="roce-50"))


def test_fit_of_rdma_does_not_apply_to_tcp_and_says_so_everywhere(named, two_runs):
    for profile in (named, two_runs[0]):
        plan = job(2, profile, link="ethernet-10")
        result = simulate(plan)
        assert result.step_time_s == pytest.approx(step(2, link="ethernet-10"), rel=0.03)
        sweep = scale(plan, over={"micro": [1, 2]})
        for output in (result.text(), result.notes, sweep.text(), sweep.to_json()):
            assert "does not apply" in str(output)


def test_measured_rate_reaches_every_scheme_and_the_cables_of_a_graph(unnamed):
    edges = [[k, (k + 1) % 4, {"bandwidth": "25 Gbit/s"}] for k in range(4)]
    for changes in (
        {"scheme": "local-sgd", "period": 2, "workers": 4},
        {"scheme": "gossip", "workers": 4},
        {"scheme": "parameter-server"},
        {"topology": "star"},
    ):
        truth = simulate(job(4, **TRUE_ROCE).replace(changes)).step_time_s
        for network in ({"link": "roce-25"}, {"bandwidth": "25 Gbit/s"}):
            result = simulate(job(4, unnamed, **network).replace(changes))
            assert result.step_time_s == pytest.approx(truth, rel=0.1), changes
    on_graph = step(4, unnamed, nics_per_node=1, topology={"edges": edges})
    assert on_graph == pytest.approx(step(4, topology="ring", **TRUE_ROCE), rel=0.1)


def test_measured_rate_holds_on_a_gpu_whose_slots_cap_the_assumed_link(unnamed):
    def rate(device):
        hardware = cluster(2, unnamed, {"link": "infiniband-ndr"}, device) | {"gpus_per_node": 1}
        tables = {"collective": {"pattern": "all-gather", "size": "1 GiB"}, "cluster": hardware}
        return predict_collective(CollectivePlan.from_mapping(tables)).busbw

    assert rate("v100") == pytest.approx(rate("h100"), rel=0.02)


def test_fit_of_another_link_within_a_node_says_so(tmp_path):
    plan = job(1, fit_log(tmp_path, {2**30: 5000}, nodes=1))
    assert not caveats(plan)
    assert "the fit to nvlink-4 is not" in caveats(plan.replace({"fabric": "pcie-4-x16"}))


def test_latency_that_a_log_includes_does_not_count_twice(unnamed):
    def time(**network):
        return all_reduce(unnamed, "16 KiB", **network).time_s

    assert time(latency="20 us") == pytest.approx(time())
    assert time(latency="2 ms") > 4e-3


@pytest.mark.parametrize("times", [SOCKETS, {2**30: SOCKETS[2**30]}], ids=["log", "one size"])
def test_fit_and_plan_count_the_nics_of_ethernet_alike(tmp_path, times):
    profile = fit_log(tmp_path, times, link="ethernet-200")
    assert all_reduce(profile, link="ethernet-200").time_s == pytest.approx(70.4e-3, rel=0.02)


def test_old_fit_keeps_the_nics_that_it_was_made_with():
    """Release 0.6 fitted it to a run of 30.0 ms, when this link had one NIC by default."""
    profile = Path(__file__).parent / "one-nic-format-5.toml"
    changes = {"model": {"name": "gpt2"}, "global": 32}
    result = simulate(job(2, profile, link="infiniband-ndr").replace(changes))
    assert result.step_time_s == pytest.approx(30e-3, rel=0.02)


def test_links_of_an_older_format_stay_a_share_and_say_so(unnamed, tmp_path):
    tables = tomllib.loads(unnamed.read_text())
    del tables["networks"]
    older = tmp_path / "older.toml"
    older.write_text(to_toml(tables | {"format": 2}))
    half_rate = {"bandwidth": "200 Gbit/s"}
    assert all_reduce(older, **half_rate).time_s == pytest.approx(2 * 0.677, rel=0.02)
    assert "share of any line rate" in caveats(job(2, older, **half_rate))
    assert "does not apply" in caveats(job(2, older, link="roce-25"))


@pytest.mark.parametrize("damage", ["nodes = 0", "nodes = 2\nslowdown = 0.0", "node = 2"])
def test_damaged_network_of_a_profile_is_named(named, tmp_path, damage):
    (tmp_path / "bad.toml").write_text(named.read_text().replace("nodes = 2", damage))
    with pytest.raises(PlanError, match="networks"):
        job(2, tmp_path / "bad.toml")


def test_stated_rate_of_a_tree_is_returned_although_it_exceeds_the_line_rate():
    network = {"link": "ethernet-200", "bus_bandwidth": "28.6 GB/s"}
    assert all_reduce(**network).busbw == pytest.approx(28.6e9, rel=0.02)
    one_nic = HDR | {"nics_per_node": 1, "bus_bandwidth": "40 GB/s"}  # the tuner would take a ring
    assert all_reduce(device="a100", **one_nic).busbw == pytest.approx(40e9, rel=0.05)
    plan = job(2, **network).replace(FSDP | {"library": "torchtitan"})
    slower = plan.replace({"bus_bandwidth": "24 GB/s"})
    assert simulate(plan).step_time_s <= simulate(slower).step_time_s < 2.6


def test_lone_rate_of_two_nodes_may_be_twice_that_of_the_wire():
    """It is the rate of one NIC of 150 Gbit/s, with which the step takes 0.856 s."""
    plan = job(16, bus_bandwidth={"2": "29.7 GB/s"}, **HDR)
    assert "may be a tree's" in caveats(plan)
    assert simulate(plan).interval_s[1] > 0.856
    assert not caveats(job(16, bus_bandwidth={"4": "29.7 GB/s"}, **HDR))


def test_two_runs_are_followed_and_the_diagnosis_still_names_the_network(two_runs):
    profile, calibration = two_runs
    assert [step(n, profile, **HDR) for n in (1, 2)] == pytest.approx([0.235, 0.537], rel=0.02)
    for facts in ({}, {"nics_per_node": 1}, {"nics_per_node": 1, "bandwidth": "150 Gbit/s"}):
        assert step(64, profile, **HDR, **facts) == pytest.approx(0.89, rel=0.05)
    assert "network" in [each.cause for each in calibration.explanations]


def test_interval_narrows_only_for_the_nodes_that_the_runs_have_shown(two_runs):
    near, far = (simulate(job(nodes, two_runs[0], **HDR)).interval_s for nodes in (8, 64))
    measured = simulate(job(2, two_runs[0], **HDR)).interval_s
    assert measured[1] / measured[0] < 1.15 < near[1] / near[0] < far[1] / far[0]
    assert far[1] / far[0] > 2


def test_one_slow_run_reaches_another_job_in_part_until_a_second_shows_the_network(tmp_path):
    def compare_other_layout(profile):
        times = (
            simulate(job(2, each, **HDR).replace(FSDP)).step_time_s for each in (profile, None)
        )
        return truediv(*times)

    profile, _ = fit_measurements(tmp_path, (job(2, **HDR), 2.0))
    assert step(2, profile, **HDR) == pytest.approx(2.0, rel=0.01)
    assert 1.25 < compare_other_layout(profile) < 4
    profile, _ = fit_measurements(tmp_path, (job(1, profile, **HDR), 0.2))
    assert step(2, profile, **HDR) == pytest.approx(2.0, rel=0.01)
    assert compare_other_layout(profile) > 5


def test_runs_that_contradict_each_other_give_their_middle_and_say_so(tmp_path):
    usual = step(1)
    profile, calibration = fit_measurements(tmp_path, (job(1), usual), (job(1), 2 * usual))
    assert step(1, profile) == pytest.approx(1.5 * usual, rel=0.01)
    assert "runs 1, 2: they disagree" in calibration.text()


def test_each_run_keeps_its_own_rate_on_more_nodes_and_on_other_nics(tmp_path):
    runs = [(job(1), 0.2), (job(2), 0.25), (job(16), 1.5), (job(2, link="roce-25"), 4.0)]
    profile, _ = fit_measurements(tmp_path, *runs)
    for plan, time in runs:
        result = simulate(plan.replace({"profile": str(profile)}))
        assert result.step_time_s == pytest.approx(time, rel=0.03)
    assert 0.25 < step(4, profile) < 1.5 < 1.03 * step(64, profile)


def test_runs_that_need_more_nics_keep_them_when_they_are_fitted_again(tmp_path):
    link = {"link": "roce-25"}
    time = step(2, nics_per_node=4, **link)
    profile, calibration = fit_measurements(tmp_path, (job(1), step(1)), (job(2, **link), time))
    assert "need 4 NICs" in calibration.text()
    profile, calibration = fit_measurements(tmp_path, (job(2, profile, **link), time))
    assert len(calibration.runs) == 2
    calibrate(refit=profile).save(profile)
    assert step(2, profile, **link) == pytest.approx(time, rel=0.03)


def test_run_on_two_nodes_leaves_the_shared_fabric_in_the_range_of_64(tmp_path):
    """The run is of the shared fabric, on which 64 nodes are 13.3 times as fast."""
    profile, _ = fit_measurements(tmp_path, (job(2, link="infiniband-ndr").replace(FSDP), 0.917))
    sweep = scale(job(2, profile).replace(FSDP), over={"nodes": [2, 64]}, weak=True)
    assert 11 < speedup_range(*sweep.points).low < 13.4


@pytest.mark.parametrize("measured", [2, 16])
def test_shared_fabric_stays_until_a_quarter_of_the_nodes_were_measured(tmp_path, measured):
    profile = fit_log(tmp_path, {2**33: 60000}, measured)
    for nodes, is_open in ((4 * measured, False), (4 * measured + 1, True)):
        names = [unknown.name for unknown in simulate(job(nodes, profile)).unknowns]
        assert ("shared-fabric" in names) == is_open


def test_step_that_waits_for_the_network_is_told_to_measure_two_nodes(named):
    def outputs(plan):
        curve = {"network.bandwidth": ["10 Gbit/s", "25 Gbit/s"]}
        yield simulate(plan).text()
        yield scale(plan, over={"nodes": [1, 4]}).text()
        yield scale(plan, over=curve, within={"step": "5 s"}).text()

    def is_told(text):
        return "measure two nodes" in " ".join(text.split())

    assert all(map(is_told, outputs(job(4, link="roce-25"))))
    assert not any(map(is_told, outputs(job(4, named))))


def test_step_that_waits_within_its_nodes_is_not():
    result = simulate(job(2).replace({"tensor": 8, "fabric": "pcie-4-x16"}))
    assert result.breakdown.exposed_communication_s > result.step_time_s / 2
    assert "measure two nodes" not in result.text()


@pytest.mark.parametrize("slowdown", [1.0, 1.4])
def test_next_run_after_one_node_is_on_two_and_exposes_the_network(slowdown):
    next_run = calibrate([(job(1), slowdown * step(1))], target=job(64)).next_run
    assert next_run.plan.cluster.nodes == 2
    if slowdown == 1:  # otherwise it has to tell the causes apart first
        slower = next_run.plan.replace({"slowdowns.network": 3})
        assert simulate(slower).step_time_s > 1.1 * simulate(next_run.plan).step_time_s


def test_suspected_fault_of_followed_runs_stays_in_the_interval_of_other_jobs(tmp_path):
    one_gpu = job(1).replace({"gpus_per_node": 1, "global": 4})
    runs = [(plan, 2 * simulate(plan).step_time_s) for plan in (one_gpu, job(1))]
    profile, _ = fit_measurements(tmp_path, *runs)
    other = {"model.name": "llama3.2-3b"}
    usual = simulate(job(1).replace(other)).step_time_s
    result = simulate(job(1, profile).replace(other))
    assert result.interval_s[0] < 1.25 * usual < 2 * usual < result.interval_s[1]
    assert simulate(job(1, profile)).interval_s[0] > 1.5 * step(1)


def test_rate_far_below_the_guessed_nics_asks_for_their_number(two_runs):
    assert "8 x infiniband-hdr; state nics_per_node" in str(two_runs[1].notes)


@pytest.mark.parametrize(("device", "rate"), [("a100", 215e9), ("l40s", 21e9)])
def test_log_that_outruns_the_assumed_link_within_nodes_is_returned(tmp_path, device, rate):
    times = {2**k: round(30 + 1e6 * 2**k * 30 / 16 / rate, 1) for k in (10, 16, 22, 28, 33)}
    profile = fit_log(tmp_path, times, device=device, link="infiniband-ndr")
    assert all_reduce(profile, "8 GiB", device).busbw == pytest.approx(rate, rel=0.03)
    assert all_reduce(profile, "1 KiB", device).time_s == pytest.approx(30e-6, rel=0.05)
    # GPUs without peer-to-peer access gain nothing from a log of a faster link.
    usual = all_reduce(None, "8 GiB", "rtx-4090", link="infiniband-ndr").busbw
    assert all_reduce(profile, "8 GiB", "rtx-4090", link="infiniband-ndr").busbw < 1.05 * usual


def test_stated_rate_that_a_typical_pcie_host_caps_says_so():
    fast, slow = (job(2, **HDR, bus_bandwidth=rate) for rate in ("21 GB/s", "1 GB/s"))
    assert "typical PCIe host" in caveats(fast.replace({"device": "l40s"}))
    assert not caveats(fast, slow.replace({"device": "l40s"}))


def test_default_nics_of_a_gpu_fabric_carry_a_stated_rate():
    stated = {"link": "infiniband-edr", "bus_bandwidth": "80 GB/s"}
    assert all_reduce(size="16 GiB", **stated, bandwidth="96 Gbit/s").busbw == pytest.approx(
        80e9, rel=0.02
    )
    times = [step(16, **stated, bandwidth=f"{rate} Gbit/s") for rate in (5, 20, 50, 96, 100)]
    assert times == sorted(times, reverse=True)
    what_if = job(2, link="ethernet-25", bus_bandwidth="80 GB/s")
    assert what_if.cluster.network.nics_per_node == 1


@pytest.mark.parametrize("profile", ["named", "unnamed"])
def test_guessed_network_of_an_imported_plan_gives_way_to_the_measured_one(profile, request):
    profile = request.getfixturevalue(profile)
    imported = Plan.from_mapping(tomllib.loads(job(4).dump()) | {"imported": {"format": 3}})
    assert imported.imported.guesses
    calibrated = imported.replace({"profile": str(profile)})
    assert simulate(calibrated).step_time_s == pytest.approx(step(4, profile))
    assert not caveats(calibrated)


def test_latency_that_runs_may_have_had_is_a_what_if_and_says_so(two_runs):
    profile, _ = two_runs
    assert step(2, profile, **HDR, latency="1 ms") > step(2, profile, **HDR)
    assert "latency is added" in caveats(job(2, profile, **HDR, latency="1 ms"))


def test_slow_run_that_no_other_confirms_is_followed_only_for_its_workload(tmp_path):
    short = job(1).replace(
        {"model.name": "gpt2", "model.sequence_length": 1024, "gpus_per_node": 1}
    )
    profile, _ = fit_measurements(
        tmp_path, (job(1), 1.6 * step(1)), (short, simulate(short).step_time_s)
    )
    assert step(1, profile) == pytest.approx(1.6 * step(1), rel=0.1)
    usual, after = (simulate(job(1, each).replace(FSDP)).step_time_s for each in (None, profile))
    assert after == pytest.approx(usual, rel=0.12)  # a fifth of what the slow run lost


def test_several_traces_of_a_slow_network_are_followed_and_so_is_one(tmp_path):
    twin = generate_twin(22)  # NCCL fell back to TCP
    _, calibration = calibrate_twin(twin, "trace", tmp_path)
    for run in calibration.runs:
        assert run.after_s == pytest.approx(run.measured_s, rel=0.05)
    assert calibration.profile.count("is_profiled = true") == 2
    _, calibration = calibrate_twin(replace(twin, runs=twin.runs[:1]), "trace", tmp_path)
    assert calibration.runs[0].after_s == pytest.approx(calibration.runs[0].measured_s, rel=0.01)
