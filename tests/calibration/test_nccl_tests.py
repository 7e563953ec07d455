"""Links fitted from logs of nccl-tests, as schedulers write them."""

import random
import tomllib

import pytest

from rehearsal import Plan, PlanError, simulate
from rehearsal.calibration.nccl_tests.cluster import known_device
from rehearsal.calibration.nccl_tests.links import fit_log
from rehearsal.calibration.nccl_tests.log import read_log
from rehearsal.simulator.output.reporting.notes import link_notes
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective

# 8 A100 over NVSwitch: `a100-1x8-nvlink` of calibration/published/nccl-tests.csv.
MEASURED = {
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
HEADER = "#  Rank {0:2} Group  0 Pid  {0} on  node-{1} device {2:2} [0x07] {3}"


def table(times, ranks, *, prefix="", passes=2.0, root=" -1 ", operation="sum"):
    """Rows as the tests print them: size, count, type, time and bandwidths."""
    for size, time in times.items():
        alg = size / time / 1000
        bus = alg * passes * (ranks - 1) / ranks
        half = f"{time:8.2f} {alg:7.2f} {bus:7.2f}      0"
        kind = f"{size:12} {size // 4:12}     float {operation:>7} {root}"
        yield f"{prefix}{kind} {half} {half}"


def log(times=MEASURED, nodes=1, device="NVIDIA A100-SXM4-80GB", **options):
    ranks = 8 * nodes
    lines = [HEADER.format(r, r // 8, r % 8, device) for r in range(ranks)]
    return "\n".join([*lines, *table(times, ranks, **options)])


def test_a_log_says_what_ran_where():
    found = read_log(log())
    assert (found.ranks, found.nodes) == (8, 1)
    assert found.device == "NVIDIA A100-SXM4-80GB"
    assert {row.size: round(row.time * 1e6, 2) for row in found.rows} == MEASURED
    assert {row.pattern for row in found.rows} == {"all-reduce"}


def test_prefixes_and_other_lines_are_passed_over():
    rows = list(table(MEASURED, 16, prefix="2026-01-02T03:04:05Z [1,0]<stdout>:"))
    noise = "[1,3]<stdout>:node-1:77:99 [3] NCCL INFO comm 0x7f rank 3 nranks 16"
    torn = rows[0][:90] + noise
    found = read_log("\n".join([noise, torn, *(f"{row}\n{noise}" for row in rows)]))
    assert len(found.rows) == len(MEASURED)
    assert (found.ranks, found.nodes) == (16, 0)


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
def test_sisters_of_all_reduce(test, operation, passes, pattern, root):
    rows = table(MEASURED, 8, operation=operation, passes=passes, root=root)
    found = read_log("\n".join([f"srun ./build/{test} -b 8 -e 8G", *rows]))
    assert {row.pattern for row in found.rows} == {pattern}
    assert found.ranks == 8


def test_a_profile_of_fitted_links(tmp_path):
    """It predicts sizes that the fit did not see, from the file as a plan names it."""
    file, out = tmp_path / "slurm-1.out", tmp_path / "links.toml"
    slower = {size: 2 * time for size, time in MEASURED.items()}
    file.write_text(log(slower))
    held_out, before = fit_log([file], out)
    assert held_out < before / 3
    written = tomllib.loads(out.read_text())
    assert written["format"] == 1
    assert written["base"] == "a100"
    assert written["fit"]["rows"] == len(MEASURED)
    cluster = {"device": "a100-sxm4-80gb", "devices_per_node": 8, "profile": str(out)}
    collective = {"pattern": "all-reduce", "size": "512 MiB"}
    plan = CollectivePlan.from_mapping({"collective": collective, "cluster": cluster})
    assert predict_collective(plan).time_s == pytest.approx(2 * 4218.4e-6, rel=0.1)


def test_a_log_of_geforce_cards_fits_their_hosts_memory(tmp_path):
    """Several such nodes are slow too, though no network is in the fit."""
    file, out = tmp_path / "slurm-1.out", tmp_path / "links.toml"
    at_one_gigabyte = {size: 60 + size / 1000 for size in MEASURED}
    file.write_text(log(at_one_gigabyte, device="NVIDIA GeForce RTX 4090"))
    fit_log([file], out)
    node = {"device": "rtx-4090", "devices_per_node": 8}
    network = {"link": "infiniband-hdr", "adapters_per_node": 8}

    def time(**cluster):
        collective = {"pattern": "all-reduce", "size": "512 MiB"}
        plan = {"collective": collective, "cluster": node | cluster}
        return predict_collective(CollectivePlan.from_mapping(plan)).time_s

    two = {"nodes": 2, "network": network}
    assert time(profile=str(out)) == pytest.approx(2**29 / 1e9, rel=0.1)
    assert time(profile=str(out), **two) > 1.5 * time(**two)
    # Bridges of NVLink are not in that fit, either.
    assert time(profile=str(out), fabric="nvlink-3") == time(fabric="nvlink-3")


def line(latency_us, gigabytes_per_s):
    """Times of a made-up log: a latency plus size over algorithm bandwidth."""
    sizes = [4**power for power in range(5, 16)]
    return {size: latency_us + size / gigabytes_per_s / 1000 for size in sizes}


def fitted(tmp_path, text, changes=()):
    """Path of the profile, and all that the fit said."""
    file, out, said = tmp_path / "a.log", tmp_path / "links.toml", []
    file.write_text(text)
    fit_log([file], out, changes, said.append)
    return str(out), "\n".join(said)


def time_us(size, pattern="all-reduce", **cluster):
    collective = {"pattern": pattern, "size": f"{size} B"}
    plan = CollectivePlan.from_mapping({"collective": collective, "cluster": cluster})
    return predict_collective(plan).time_s * 1e6


def test_a_fit_between_nodes_reproduces_its_log_on_any_topology(tmp_path):
    times = line(60, 10.66)
    out, said = fitted(tmp_path, log(times, nodes=2))
    assert "1 effective NIC per node" in said
    assert "worst error" in said
    written = tomllib.loads((tmp_path / "links.toml").read_text())
    assert written["fit"]["largest_error"] < 0.1
    where = {"device": "a100", "nodes": 2, "devices_per_node": 8, "profile": out}
    for size, time in times.items():
        assert time_us(size, **where) == pytest.approx(time, rel=0.1)
    for nics, topology in [(4, "switch"), (8, "star")]:
        network = {"link": "infiniband-hdr", "adapters_per_node": nics}
        found = time_us(2**30, **where, network=network | {"topology": topology})
        assert found == pytest.approx(times[2**30], rel=0.03)


def test_a_fit_over_tcp_removes_the_note_on_the_catalogues_limit(tmp_path):
    changes = ["cluster.network.link=ethernet-100"]
    out, _ = fitted(tmp_path, log(line(200, 5.0), nodes=2), changes)
    network = {"link": "ethernet-100", "adapters_per_node": 1}
    cluster = {"device": "a100", "nodes": 2, "devices_per_node": 8, "network": network}
    plan = Plan.from_mapping(
        {"model": {"name": "gpt2"}, "batch": {"global": 16}, "cluster": cluster}
    )
    assert "uses TCP" in link_notes(plan)[0]
    assert link_notes(plan.replace({"cluster.profile": out})) == []


@pytest.mark.parametrize("seed", range(4))
def test_logs_of_other_clusters_are_reproduced(tmp_path, seed):
    draw = random.Random(seed)
    name = ["NVIDIA H100 80GB HBM3", "NVIDIA A100-SXM4-40GB"][seed % 2]
    nodes = [1, 3, 4, 16][seed]
    times = line(draw.uniform(40, 100) * nodes, draw.uniform(1, 40))
    out, _ = fitted(tmp_path, log(times, nodes, name))
    where = {"device": known_device(name), "nodes": nodes, "devices_per_node": 8}
    for size, time in times.items():
        assert time_us(size, **where, profile=out) == pytest.approx(time, rel=0.1)


def test_the_header_says_the_ranks_unless_it_was_cut():
    text = log(line(300, 5.82), nodes=8)
    assert (read_log(text).ranks, read_log(text).nodes) == (64, 8)
    lines = text.splitlines()
    cut = read_log("\n".join(lines[:16] + lines[64:]))
    assert (cut.ranks, cut.nodes) == (64, 8)


def test_a_time_that_runs_into_the_root_is_read():
    row = "1073741824 268435456 float sum -11830301.7 0.59 1.10 01830301.7 0.59 1.10 0"
    assert read_log(row).rows[0].time == pytest.approx(1.8303017)


def test_a_log_without_a_header_is_fitted_where_it_is_said_to_have_run(tmp_path):
    times = line(60, 0.59)
    changes = ["cluster.device=a100", "cluster.nodes=2", "cluster.devices_per_node=8"]
    out, _ = fitted(tmp_path, "\n".join(table(times, 16)), changes)
    found = time_us(2**30, device="a100", nodes=2, devices_per_node=8, profile=out)
    assert found == pytest.approx(times[2**30], rel=0.03)


def test_geforce_cards_faster_than_host_memory_have_peer_to_peer(tmp_path):
    times = line(20, 14)
    out, said = fitted(tmp_path, log(times, device="NVIDIA GeForce RTX 4090"))
    assert "cluster.peer_to_peer = true" in said
    where = {"device": "rtx-4090", "devices_per_node": 8, "peer_to_peer": True}
    assert time_us(2**30, **where, profile=out) == pytest.approx(times[2**30], rel=0.03)


def test_fitted_links_leave_kernels_alone(tmp_path):
    out, _ = fitted(tmp_path, log(line(25, 255), device="NVIDIA H100 80GB HBM3"))
    for device in ("h100", "a100"):
        plan = Plan.from_mapping(
            {
                "model": {"name": "llama3-8b", "layers": 2},
                "batch": {"global": 2, "micro": 1},
                "training": {"library": "megatron-bridge"},
                "cluster": {"device": device},
            }
        )
        with_links = plan.replace({"cluster.profile": out})
        assert simulate(with_links).step_time_s == simulate(plan).step_time_s


@pytest.mark.parametrize(
    ("name", "device"),
    [
        ("NVIDIA H100 PCIe", "h100-pcie-80gb"),
        ("NVIDIA H200", "h200-sxm-141gb"),
        ("NVIDIA GH200 480GB", "gh200-96gb"),
        ("NVIDIA A100-PCIE-40GB", "a100-pcie-40gb"),
        ("Tesla V100-SXM2-32GB", "v100-sxm2-32gb"),
        ("AMD Instinct MI300X", "mi300x"),
        ("NVIDIA L40S", "l40s"),
        ("NVIDIA L40", "l40"),
        ("NVIDIA A10", "a10"),
        ("NVIDIA A16", ""),
        ("NVIDIA H100 NVL", "h100-nvl-94gb"),
        ("NVIDIA H200 NVL", ""),
        ("NVIDIA GeForce RTX 2080", ""),
    ],
)
def test_names_of_drivers(name, device):
    assert known_device(name) == device


@pytest.mark.parametrize(
    ("text", "changes", "problem"),
    [
        (log(device="NVIDIA RTX A4500"), [], "A4500.*--set cluster.device="),
        ("\n".join(table(line(60, 0.59), 16)), [], "number of ranks"),
        ("nothing\n", [], "no nccl-tests result rows"),
        (log(dict(list(MEASURED.items())[:3])), [], "a fit needs at least 4"),
        (log(), ["batch.micro=1"], "cannot be set here"),
        (log(), ["cluster.device=h1000"], "unknown device"),
    ],
)
def test_what_cannot_be_fitted_is_refused(tmp_path, text, changes, problem):
    file = tmp_path / "a.log"
    file.write_text(text)
    with pytest.raises(PlanError, match=problem):
        fit_log([file], tmp_path / "links.toml", changes)
    assert not (tmp_path / "links.toml").exists()
