"""Logs of nccl-tests with several runs, with groups, with unknown tests and with one size."""

import tomllib

import pytest

from rehearsal import Plan, PlanError, simulate
from rehearsal.calibration.nccl_tests.links import fit_log
from rehearsal.calibration.nccl_tests.log_parser import parse_nccl_log
from tests.calibration.nccl_tests.test_nccl_tests import (
    fit_log_text,
    linear_times,
    make_log,
    predict_time_us,
    result_lines,
)

H100 = "NVIDIA H100 80GB HBM3"
GIB = 2**30
ONE_SIZE_LOG = """\
# Collective test starting: all_gather_perf
#  Rank  0 Group  0 Pid 1000 on      node-a device  0 [000f:01:00] NVIDIA GB10
#  Rank  1 Group  0 Pid 1001 on      node-b device  0 [000f:01:00] NVIDIA GB10
 17179869184  2147483648  float  none  -1  453650  37.87  18.94  0  410049  41.90  20.95  0
"""  # NVIDIA/dgx-spark-playbooks, issue 25
RAILS_OF_TRAYS = "\n".join(
    [f"# Rank {k} Group {k % 4} Pid 7 on n{k // 4} device {k % 4} [0x07] GB200" for k in range(8)]
    + list(result_lines({GIB: 2e3}, 2))
)


def make_run(times, nodes=1, *, test="all_reduce", group=lambda _: 0, **options):
    """Return the output of one run on nodes of 8 H100; old releases print no `test`."""
    groups = [group(rank) for rank in range(8 * nodes)]
    lines = [f"# Collective test starting: {test}_perf"] * bool(test)
    lines += ["# nThread 1 nGpus 1 minBytes 8", "# Using devices"]
    lines += [
        f"#  Rank {rank:2} Group {color:2} Pid 7 on n{rank // 8} device {rank % 8} [0x07] {H100}"
        for rank, color in enumerate(groups)
    ]
    lines += result_lines(times, groups.count(groups[0]), **options)
    lines += [f"# Collective test concluded: {test}_perf"] * bool(test)
    return "\n".join(lines) + "\n"


def summarize(text):
    return [(run.pattern, run.num_ranks, run.num_nodes) for run in parse_nccl_log(text)]


def h100_time_us(size, nodes, pattern="all-reduce", **cluster):
    return predict_time_us(size, pattern, device="h100", nodes=nodes, gpus_per_node=8, **cluster)


@pytest.mark.parametrize("prefix", ["", " 0: ", "[1,0]<stdout>:"])
@pytest.mark.parametrize("is_named", [True, False])
def test_each_run_has_its_own_test_and_cluster(prefix, is_named):
    names = ("all_reduce", "all_gather") if is_named else ("", "")
    times = linear_times(30, 100)
    runs = [
        make_run(times, 4, test=names[0])[:-150],  # killed in the middle of a line
        "\nn0:7:7 [0] NCCL INFO comm 0x7f rank 0 nranks 32 - Destroy COMPLETE\n",
        make_run({}, 8, test=names[0]),  # failed before its first result
        make_run(times, 1, test=names[1], passes=1, operation="none"),
        make_run(times, 2, test=names[0]),
    ]
    text = "\n".join(prefix + line for line in "".join(runs).splitlines())
    assert summarize(text) == [("all-reduce", 32, 4), ("all-gather", 8, 1), ("all-reduce", 16, 2)]


def test_runs_in_one_file_give_the_profile_of_separate_files(tmp_path):
    runs = [make_run(linear_times(30, 250)), make_run(linear_times(90, 60), 4)]
    paths = [tmp_path / "one.log", tmp_path / "four.log"]
    for path, run in zip(paths, runs, strict=True):
        path.write_text(run)
    fit_log(paths, tmp_path / "separate.toml")
    profile, _ = fit_log_text(tmp_path, "".join(runs))
    separate, joined = (
        tomllib.loads((tmp_path / name).read_text()) for name in ("separate.toml", "links.toml")
    )
    assert joined["links"] == separate["links"]
    assert h100_time_us(GIB, 4, profile=profile) == pytest.approx(90 + GIB / 60e3, rel=0.03)


def test_repeated_runs_give_their_median_and_a_warning_if_they_disagree(tmp_path):
    text = "".join(make_run({8 * GIB: time}) for time in (40e3, 120e3, 42e3))
    profile, messages = fit_log_text(tmp_path, text)
    assert h100_time_us(8 * GIB, 1, profile=profile) == pytest.approx(42e3, rel=0.01)
    assert "warning" in messages


@pytest.mark.parametrize(
    ("columns", "expected"),
    [
        ("sum -1 1000.0 8.00 14.00 0 1000.0 8.00 14.00 0", "all-reduce"),
        ("sum 1000.0 8.00 14.00 2e-07 1000.0 8.00 14.00 2e-07", "all-reduce"),
        ("sum 0 1000.0 8.00 8.00 0 1000.0 8.00 8.00 0", "reduce"),
        ("none 0 1000.0 8.00 8.00 0 1000.0 8.00 8.00 0", "broadcast"),
        ("1000.0 8.00 7.00 0e+00 1000.0 8.00 7.00 0e+00", "all-gather"),
        ("none -1 1000.0 8.00 7.00 0 1000.0 8.00 7.00 N/A", "all-to-all"),
        ("1000.0 8.00 7.00 0e+00 1000.0 8.00 7.00 1e+00", "all-to-all"),
        ("none -1 1000.0 8.00 7.00 N/A 1000.0 8.00 7.00 N/A", "does not name its test"),
        ("none 0 1000.0 8.00 7.00 0 1000.0 8.00 7.00 0", "does not name its test"),
        ("sum -1 1000.0 8.00 8.00 0 1000.0 8.00 8.00 N/A", "is of sendrecv"),
        ("sum -1 1000.0 8.00 14.00 0 1000.0 8.00 14.00 12", "has wrong results"),
        ("sum -1 1000.0 8.00 14.00 2e+06 1000.0 8.00 14.00 0", "has wrong results"),
    ],
)
def test_columns_tell_an_unnamed_test_or_it_is_not_used(columns, expected):
    (run,) = parse_nccl_log(f"8000000 2000000 float {columns}")
    assert (run.problem or run.pattern).startswith(expected)


@pytest.mark.parametrize("test", ["alltoallv", "hypercube", "sendrecv", "all_gatherv"])
def test_unknown_test_is_skipped_with_a_note(tmp_path, test):
    options = {"passes": 1, "operation": "none"}
    text = make_run({GIB: 4e3}, test="alltoall", **options)
    text += make_run({GIB: 9e3}, test=test, **options)
    profile, messages = fit_log_text(tmp_path, text)
    assert f"a.log:25: skipped a run that is of {test} " in messages
    assert h100_time_us(GIB, 1, "all-to-all", profile=profile) == pytest.approx(4e3, rel=0.01)


def test_a_run_on_one_gpu_per_node_does_not_limit_the_nics(tmp_path):
    times = {size: 25 + size / 48e3 for size in (4**power for power in range(10, 17))}
    ranks = [f"# Rank {k} Group 0 Pid 7 on n{k} device 0 [0x07] {H100}" for k in range(2)]
    _, messages = fit_log_text(tmp_path, "\n".join([*ranks, *result_lines(times, 2)]))
    assert "on 2 x 1 h100" in messages
    assert "effective NIC" not in messages


def test_healthy_rails_leave_all_nics_working(tmp_path):
    times = {size: 25 + size / 48e3 for size in (4**power for power in range(10, 17))}
    profile, messages = fit_log_text(tmp_path, make_run(times, 2, group=lambda rank: rank & 7))
    assert "2 x 8 h100-sxm5-80gb, infiniband-ndr between nodes, as 8 groups" in messages
    job = {"model": {"name": "llama3-8b", "seq_len": 4096}, "batch": {"global": 16}}
    cluster = {"device": "h100", "nodes": 2, "gpus_per_node": 8}
    plan = Plan.from_mapping(job | {"parallelism": {"zero": 3}, "cluster": cluster})
    fitted = simulate(plan.replace({"cluster.profile": profile}))
    assert fitted.step_time_s == pytest.approx(simulate(plan).step_time_s, rel=0.02)


@pytest.mark.parametrize(("num_groups", "num_nics"), [(8, 8), (2, 8), (8, 2)])
def test_node_sends_at_the_sum_of_its_groups_bandwidths(tmp_path, num_groups, num_nics):
    node_rate, num_ranks = 60e3, 32 // num_groups  # B/us
    time = (num_ranks - 1) / num_ranks * 8 * GIB / (node_rate / num_groups)
    options = {"test": "all_gather", "passes": 1, "operation": "none"}
    text = make_run({8 * GIB: time}, 4, group=lambda rank: rank % num_groups, **options)
    profile, _ = fit_log_text(tmp_path, text, [f"cluster.network.nics_per_node={num_nics}"])
    network = {"link": "infiniband-ndr", "nics_per_node": num_nics}
    predicted = h100_time_us(8 * GIB, 4, "all-gather", profile=profile, network=network)
    assert predicted == pytest.approx(31 / 32 * 8 * GIB / node_rate, rel=0.02)


@pytest.mark.parametrize(("size", "nodes"), [(8, 1), (16, 2)])
def test_groups_of_whole_nodes_are_read_as_one_of_them(size, nodes):
    (run,) = parse_nccl_log(make_run({GIB: 9e3}, 4, group=lambda rank: rank // size))
    assert (run.num_ranks, run.num_nodes, run.groups_per_node, run.problem) == (size, nodes, 1, "")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (make_run({GIB: 9e3}, 2, group=lambda rank: rank // 4), ":20:.*unclear groups .allowed"),
        (make_run({GIB: 9e3}, 2, group=lambda rank: rank % 3), ":20:.*unclear groups"),
        (make_run({GIB: 9e3}, 2, passes=16 / 15), ":20:.*busbw.*16 listed ranks"),
        (make_run({GIB: 9e3}, test="alltoallv"), ":12:.*alltoallv .allowed: all_reduce"),
        (RAILS_OF_TRAYS, ":9:.*share an NVLink domain"),
        (make_run({2**20: 9e3}), "or a large one; run the test with -b 8"),
    ],
    ids=["half nodes", "unequal groups", "fewer ranks", "unknown test", "NVL72", "small size"],
)
def test_unclear_run_is_refused(tmp_path, text, message):
    with pytest.raises(PlanError, match=message):
        fit_log_text(tmp_path, text)
    assert not (tmp_path / "links.toml").exists()


def test_one_size_fits_the_bandwidth_and_keeps_the_latency(tmp_path):
    profile, messages = fit_log_text(tmp_path, ONE_SIZE_LOG)
    assert "the latency is kept" in messages
    cluster = {"device": "gb10", "nodes": 2, "gpus_per_node": 1}
    large, small = (
        predict_time_us(size, "all-gather", **cluster, profile=profile) for size in (16 * GIB, 8)
    )
    assert large == pytest.approx(453650, rel=0.005)
    assert small == pytest.approx(predict_time_us(8, "all-gather", **cluster), rel=0.005)


@pytest.mark.parametrize(
    ("name", "device", "nodes", "sizes"),
    [
        ("NVIDIA GeForce RTX 4090", "rtx-4090", 1, [GIB]),
        ("NVIDIA L40S", "l40s", 1, [8, GIB]),
        ("Tesla V100-SXM2-32GB", "v100-sxm2-32gb", 1, [GIB]),
        (H100, "h100", 4, [GIB, 2 * GIB, 4 * GIB, 8 * GIB]),
    ],
)
def test_slow_large_messages_leave_the_latency_as_it_is(tmp_path, name, device, nodes, sizes):
    cluster = {"device": device, "nodes": nodes, "gpus_per_node": 8}
    times = {size: 2 * predict_time_us(size, **cluster) for size in sizes}
    profile, _ = fit_log_text(tmp_path, make_log(times, nodes, name))
    large = predict_time_us(sizes[-1], **cluster, profile=profile)
    assert large == pytest.approx(times[sizes[-1]], rel=0.01)
    # On PCIe, one protocol replaces NCCL's defaults, whose latencies differ by collective.
    for pattern, tolerance in (("all-reduce", 0.05), ("all-gather", 0.3)):
        small = predict_time_us(1024, pattern, **cluster, profile=profile)
        assert small == pytest.approx(predict_time_us(1024, pattern, **cluster), rel=tolerance)


def test_one_size_on_several_node_counts_reproduces_each(tmp_path):
    time_by_nodes = {1: 35e3, 2: 50e3, 4: 90e3, 8: 160e3}
    text = "".join(make_run({8 * GIB: time}, nodes) for nodes, time in time_by_nodes.items())
    profile, _ = fit_log_text(tmp_path, text)
    for nodes, time in time_by_nodes.items():
        assert h100_time_us(8 * GIB, nodes, profile=profile) == pytest.approx(time, rel=0.02)
