"""Links fitted from logs of nccl-tests, as schedulers write them."""

import tomllib

import pytest

from rehearsal import PlanError
from rehearsal.calibration.nccl_tests.links import fit_log
from rehearsal.calibration.nccl_tests.log import read_log
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import (
    predict_collective,
)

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


@pytest.mark.parametrize(
    ("text", "changes", "problem"),
    [
        ("nothing\n", [], "no row of nccl-tests"),
        (log(dict(list(MEASURED.items())[:3])), [], "a fit needs 4"),
        (log(), ["batch.micro=1"], "is none of them"),
        (log(), ["cluster.device=h1000"], "unknown device"),
    ],
)
def test_what_cannot_be_fitted_is_refused(tmp_path, text, changes, problem):
    file = tmp_path / "a.log"
    file.write_text(text)
    with pytest.raises(PlanError, match=problem):
        fit_log([file], tmp_path / "links.toml", changes)
    assert not (tmp_path / "links.toml").exists()
