"""Parsing nccl-tests logs, including scheduler noise, and fitting links to them."""

import random
import re
import tomllib

import pytest

from rehearsal import Plan, PlanError, simulate
from rehearsal.calibration.nccl_tests.cluster_inference import match_catalogue_device
from rehearsal.calibration.nccl_tests.links import fit_log
from rehearsal.calibration.nccl_tests.log_parser import parse_nccl_log
from rehearsal.simulator.output.reporting.plan_notes import link_notes
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.simulator.prediction.freeze import freeze_plan
from tests.findings import describe

# 8 A100 over NVSwitch: `a100-1x8-nvlink` of calibration/published/nccl-tests.csv.
MEASURED_TIMES_US = {
    32768: 43.83,
    131072: 51.76,
    524288: 80.4,
    2097152: 101.4,
    8388608: 133.5,
    33554432: 424.0,
    134217728: 1327.6,
    536870912: 4218.4,
    2147483648: 16240.0,
    8589934592: 64074.0,
}
RANK_LINE = "#  Rank {0:2} Group  0 Pid  {0} on  node-{1} device {2:2} [0x07] {3}"


def result_lines(times, num_ranks, *, prefix="", passes=2.0, root=" -1 ", operation="sum"):
    """Yield result lines in the format of nccl-tests."""
    for size, time in times.items():
        algbw = size / time / 1000
        busbw = algbw * passes * (num_ranks - 1) / num_ranks
        timing_columns = f"{time:8.2f} {algbw:7.2f} {busbw:7.2f}      0"
        size_columns = f"{size:12} {size // 4:12}     float {operation:>7} {root}"
        yield f"{prefix}{size_columns} {timing_columns} {timing_columns}"


def make_log(times=MEASURED_TIMES_US, nodes=1, device="NVIDIA A100-SXM4-80GB", **options):
    num_ranks = 8 * nodes
    lines = [RANK_LINE.format(rank, rank // 8, rank % 8, device) for rank in range(num_ranks)]
    return "\n".join([*lines, *result_lines(times, num_ranks, **options)])


def test_parser_reads_ranks_device_and_times():
    (parsed,) = parse_nccl_log(make_log())
    assert (parsed.num_ranks, parsed.num_nodes) == (8, 1)
    assert parsed.gpu_name == "NVIDIA A100-SXM4-80GB"
    assert {row.size: round(row.time * 1e6, 2) for row in parsed.rows} == MEASURED_TIMES_US
    assert parsed.pattern == "all-reduce"


def test_parser_skips_prefixes_and_unrelated_lines():
    lines = list(result_lines(MEASURED_TIMES_US, 16, prefix="2026-01-02T03:04:05Z [1,0]<stdout>:"))
    noise = "[1,3]<stdout>:node-1:77:99 [3] NCCL INFO comm 0x7f rank 3 nranks 16"
    garbled = lines[0][:90] + noise
    (parsed,) = parse_nccl_log("\n".join([noise, garbled, *(f"{row}\n{noise}" for row in lines)]))
    assert {row.size for row in parsed.rows} == MEASURED_TIMES_US.keys()
    assert (parsed.num_ranks, parsed.num_nodes) == (16, 0)


@pytest.mark.parametrize(
    ("test", "operation", "passes", "pattern"),
    [
        ("all_gather_perf", "none", 1, "all-gather"),
        ("reduce_scatter_perf", "sum", 1, "reduce-scatter"),
        ("alltoall_perf", "none", 1, "all-to-all"),
        ("", "none", 1, "all-gather"),
        ("", "sum", 1, "reduce-scatter"),
        ("", "sum", 2, "all-reduce"),
    ],
)
@pytest.mark.parametrize("root", [" -1 ", ""])
def test_collective_is_inferred_from_the_test_name_or_bus_factor(
    test, operation, passes, pattern, root
):
    lines = result_lines(MEASURED_TIMES_US, 8, operation=operation, passes=passes, root=root)
    (parsed,) = parse_nccl_log("\n".join([f"srun ./build/{test} -b 8 -e 8G", *lines]))
    assert parsed.pattern == pattern
    assert parsed.num_ranks == 8


def test_links_fitted_to_an_nccl_log_predict_held_out_message_sizes(tmp_path):
    log_path, profile_path = tmp_path / "slurm-1.out", tmp_path / "links.toml"
    doubled_times = {size: 2 * time for size, time in MEASURED_TIMES_US.items()}
    log_path.write_text(make_log(doubled_times))
    messages = []
    fit_log([log_path], profile_path, report=messages.append)
    held_out_error, baseline_error = map(float, re.findall(r"([\d.]+)%", messages[-1]))
    assert held_out_error < baseline_error / 3
    written = tomllib.loads(profile_path.read_text())
    assert written["format"] == 11
    assert written["base"] == "a100"
    assert written["fit"]["rows"] == len(MEASURED_TIMES_US)
    cluster = {"device": "a100-sxm4-80gb", "gpus_per_node": 8, "profile": str(profile_path)}
    collective = {"pattern": "all-reduce", "size": "512 MiB"}
    plan = CollectivePlan.from_mapping({"collective": collective, "cluster": cluster})
    assert predict_collective(plan).time_s == pytest.approx(2 * 4218.4e-6, rel=0.1)


def test_geforce_log_calibrates_collectives_through_host_memory_but_not_nvlink(tmp_path):
    """The fit also slows multi-node collectives, although it has no network data."""
    log_path, profile_path = tmp_path / "slurm-1.out", tmp_path / "links.toml"
    times_at_1_gb_per_s = {size: 60 + size / 1000 for size in MEASURED_TIMES_US}
    log_path.write_text(make_log(times_at_1_gb_per_s, device="NVIDIA GeForce RTX 4090"))
    fit_log([log_path], profile_path)
    node = {"device": "rtx-4090", "gpus_per_node": 8}
    network = {"link": "infiniband-hdr", "nics_per_node": 8}

    def all_reduce_time(**cluster):
        collective = {"pattern": "all-reduce", "size": "512 MiB"}
        plan = {"collective": collective, "cluster": node | cluster}
        return predict_collective(CollectivePlan.from_mapping(plan)).time_s

    two_nodes = {"nodes": 2, "network": network}
    assert all_reduce_time(profile=str(profile_path)) == pytest.approx(2**29 / 1e9, rel=0.1)
    assert all_reduce_time(profile=str(profile_path), **two_nodes) > 1.5 * all_reduce_time(
        **two_nodes
    )
    # The fit does not affect NVLink bridges.
    assert all_reduce_time(profile=str(profile_path), fabric="nvlink-3") == all_reduce_time(
        fabric="nvlink-3"
    )


def linear_times(latency_us, gigabytes_per_s):
    """Return synthetic times [us]: latency plus size over algorithm bandwidth."""
    sizes = [4**power for power in range(5, 16)]
    return {size: latency_us + size / gigabytes_per_s / 1000 for size in sizes}


def fit_log_text(tmp_path, text, overrides=()):
    """Fit a log, and return the profile's path and the printed messages."""
    log_path, profile_path, messages = tmp_path / "a.log", tmp_path / "links.toml", []
    log_path.write_text(text)
    fit_log([log_path], profile_path, overrides, messages.append)
    return str(profile_path), "\n".join(messages)


def predict_time_us(size, pattern="all-reduce", **cluster):
    collective = {"pattern": pattern, "size": f"{size} B"}
    plan = CollectivePlan.from_mapping({"collective": collective, "cluster": cluster})
    return predict_collective(plan).time_s * 1e6


def test_two_node_fit_reproduces_logged_times_on_non_blocking_and_star_networks(tmp_path):
    times = linear_times(60, 10.66)
    profile_path, messages = fit_log_text(tmp_path, make_log(times, nodes=2))
    assert "1 effective NIC per node" in messages
    assert "worst error" in messages
    written = tomllib.loads((tmp_path / "links.toml").read_text())
    assert written["fit"]["largest_error"] < 0.1
    cluster = {"device": "a100", "nodes": 2, "gpus_per_node": 8, "profile": profile_path}
    for size, time in times.items():
        assert predict_time_us(size, **cluster) == pytest.approx(time, rel=0.1)
    for nics, topology in [(4, "switch"), (8, "star")]:
        network = {"link": "infiniband-hdr", "nics_per_node": nics}
        predicted = predict_time_us(2**30, **cluster, network=network | {"topology": topology})
        assert predicted == pytest.approx(times[2**30], rel=0.03)


def test_fitting_an_ethernet_log_removes_the_reports_note_about_tcp_bandwidth(tmp_path):
    overrides = ["cluster.network.link=ethernet-100"]
    profile_path, _ = fit_log_text(tmp_path, make_log(linear_times(200, 5.0), nodes=2), overrides)
    network = {"link": "ethernet-100", "nics_per_node": 1}
    cluster = {"device": "a100", "nodes": 2, "gpus_per_node": 8, "network": network}
    plan = Plan.from_mapping(
        {"model": {"name": "gpt2"}, "batch": {"global": 16}, "cluster": cluster}
    )
    assert "uses TCP" in describe(link_notes(freeze_plan(plan)))[0]
    assert describe(link_notes(freeze_plan(plan.replace({"cluster.profile": profile_path})))) == []


@pytest.mark.parametrize("seed", range(4))
def test_fitted_links_reproduce_random_synthetic_logs_within_10_percent(tmp_path, seed):
    rng = random.Random(seed)
    name = ["NVIDIA H100 80GB HBM3", "NVIDIA A100-SXM4-40GB"][seed % 2]
    nodes = [1, 3, 4, 16][seed]
    times = linear_times(rng.uniform(40, 100) * nodes, rng.uniform(1, 40))
    profile_path, _ = fit_log_text(tmp_path, make_log(times, nodes, name))
    cluster = {"device": match_catalogue_device(name), "nodes": nodes, "gpus_per_node": 8}
    for size, time in times.items():
        assert predict_time_us(size, **cluster, profile=profile_path) == pytest.approx(
            time, rel=0.1
        )


def test_rank_count_is_inferred_if_the_header_is_truncated():
    text = make_log(linear_times(300, 5.82), nodes=8)
    lines = text.splitlines()
    for header in (lines[:64], lines[:16], [lines[0], lines[7], "...", lines[63]]):
        (run,) = parse_nccl_log("\n".join(header + lines[64:]))
        assert (run.num_ranks, run.num_nodes) == (64, 8)


def test_time_merged_with_the_root_column_is_parsed():
    row = "1073741824 268435456 float sum -11830301.7 0.59 1.10 01830301.7 0.59 1.10 0"
    assert next(parse_nccl_log(row)).rows[0].time == pytest.approx(1.8303017)


def test_headerless_log_is_fitted_with_cluster_overrides(tmp_path):
    times = linear_times(60, 0.59)
    overrides = ["cluster.device=a100", "cluster.nodes=2", "cluster.gpus_per_node=8"]
    profile_path, _ = fit_log_text(tmp_path, "\n".join(result_lines(times, 16)), overrides)
    predicted = predict_time_us(
        2**30, device="a100", nodes=2, gpus_per_node=8, profile=profile_path
    )
    assert predicted == pytest.approx(times[2**30], rel=0.03)


def test_geforce_log_faster_than_host_memory_implies_peer_to_peer(tmp_path):
    times = linear_times(20, 14)
    profile_path, messages = fit_log_text(
        tmp_path, make_log(times, device="NVIDIA GeForce RTX 4090")
    )
    assert "has peer-to-peer access" in messages
    cluster = {"device": "rtx-4090", "gpus_per_node": 8}
    other = {"device": "rtx-3090", "gpus_per_node": 8}
    assert predict_time_us(2**30, **other, profile=profile_path) > 2 * times[2**30]
    assert predict_time_us(2**30, **cluster, profile=profile_path) == pytest.approx(
        times[2**30], rel=0.03
    )


def test_link_fit_does_not_change_kernel_times(tmp_path):
    profile_path, _ = fit_log_text(
        tmp_path, make_log(linear_times(25, 255), device="NVIDIA H100 80GB HBM3")
    )
    for device in ("h100", "a100"):
        plan = Plan.from_mapping(
            {
                "model": {"name": "llama3-8b", "layers": 2},
                "batch": {"global": 2, "micro": 1},
                "training": {"library": "megatron-bridge"},
                "cluster": {"device": device},
            }
        )
        with_links = plan.replace({"cluster.profile": profile_path})
        assert simulate(with_links).step_time_s == simulate(plan).step_time_s


@pytest.mark.parametrize(
    ("name", "device"),
    [
        ("NVIDIA H100 PCIe", "h100-pcie-80gb"),
        ("NVIDIA H200", "h200-sxm-141gb"),
        ("NVIDIA GH200 480GB", "gh200-96gb"),
        ("NVIDIA GH200 144G HBM3e", "gh200-144gb"),
        ("NVIDIA H20", "h20-sxm-96gb"),
        ("NVIDIA H20-3e", "h20-sxm-141gb"),
        ("NVIDIA A100-PCIE-40GB", "a100-pcie-40gb"),
        ("Tesla V100-SXM2-32GB", "v100-sxm2-32gb"),
        ("AMD Instinct MI300X", "mi300x"),
        ("NVIDIA L40S", "l40s"),
        ("NVIDIA L40", "l40"),
        ("NVIDIA A10", "a10"),
        ("NVIDIA A16", ""),
        ("NVIDIA H100 NVL", "h100-nvl-94gb"),
        ("NVIDIA H200 NVL", "h200-nvl-141gb"),
        ("NVIDIA GeForce RTX 2080", ""),
    ],
)
def test_driver_gpu_names_map_to_catalogue_devices(name, device):
    assert match_catalogue_device(name) == device


@pytest.mark.parametrize(
    ("text", "overrides", "message"),
    [
        (make_log(device="NVIDIA RTX A4500"), [], "A4500.*--set cluster.device="),
        ("\n".join(result_lines(linear_times(60, 0.59), 16)), [], "number of ranks"),
        ("nothing\n", [], "no nccl-tests result rows"),
        (
            make_log(dict(list(MEASURED_TIMES_US.items())[:3])),
            [],
            "needs at least 4 sizes, or a large one",
        ),
        (make_log(), ["batch.micro=1"], "cannot be set here"),
        (make_log(), ["cluster.device=h1000"], "unknown device"),
    ],
)
def test_unusable_nccl_log_raises_an_error_and_writes_no_profile(
    tmp_path, text, overrides, message
):
    log_path = tmp_path / "a.log"
    log_path.write_text(text)
    with pytest.raises(PlanError, match=message):
        fit_log([log_path], tmp_path / "links.toml", overrides)
    assert not (tmp_path / "links.toml").exists()
