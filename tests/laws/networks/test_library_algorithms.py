"""A plan runs only the algorithms that NCCL has, and every answer proposes faster ones."""

import re

import pytest

from rehearsal import Plan, export_plan, scale, simulate
from rehearsal.units import format_quantity
from tests.findings import select

TOPOLOGY = "cluster.network.topology"
ON_A_RING = Plan.from_mapping(
    {
        "model": {"name": "llama3.2-1b", "sequence_length": 2048},
        "batch": {"global": 32, "micro": 2},
        "training": {"library": "hf-ddp"},
        "cluster": {"device": "h100", "nodes": 8, "gpus_per_node": 1}
        | {"network": {"link": "ethernet-10", "topology": "ring"}},
    }
)
TWO_SITES = Plan.from_mapping(
    {
        "model": {"name": "llama3.2-1b", "sequence_length": 2048},
        "batch": {"global": 128, "micro": 4},
        "training": {"library": "megatron-lm"},
        "cluster": {"device": "h100", "nodes": 4, "gpus_per_node": 8}
        | {"sites": {"count": 2, "bandwidth": "100 Gbit/s", "latency": "10 ms"}},
    }
)
THREE_SPARKS = {
    "collective": {"pattern": "all-reduce", "size": "1000 MiB"},
    "cluster": {"device": "gb10", "nodes": 3, "network": {"topology": "ring", "link": "roce-100"}},
}


def step_time(plan, **changes):
    return simulate(plan.replace(**changes)).step_time_s


def seconds(time):
    return format_quantity(time, "s")


def unwrap(text):
    return " ".join(text.split())


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"algorithm": "auto"},
        {"library": None},
        {"library": None, "scheme": "diloco", "period": 2},
        {"library": None, "tool": "axolotl"},
        {"library": "deepspeed", "zero": 3},
        {"scheme": "local-sgd", "period": 2},
    ],
)
def test_nccl_takes_as_long_on_a_ring_as_on_a_switch(changes):
    plan = ON_A_RING.replace(**changes, nodes=4, global_=8)
    assert step_time(plan) == step_time(plan, algorithm="library")
    assert step_time(plan) == pytest.approx(step_time(plan, **{TOPOLOGY: "switch"}), 0.02)
    assert step_time(plan, algorithm="fastest") < 0.75 * step_time(plan)


def test_xla_follows_the_cables_of_a_tpu():
    plan = ON_A_RING.replace(device="tpu-v5p", library="maxtext")
    assert step_time(plan) == step_time(plan, algorithm="fastest")
    assert step_time(plan) < step_time(plan, algorithm="library")


def test_across_sites_a_library_gets_the_better_of_nccls_ring_and_tree():
    ring, tree = (step_time(TWO_SITES, algorithm=name) for name in ("ring", "double-binary-tree"))
    assert step_time(TWO_SITES) == pytest.approx(min(ring, tree), rel=0.02)
    assert step_time(TWO_SITES, algorithm="fastest") < step_time(TWO_SITES)


@pytest.mark.parametrize("scheme", ["all-reduce", "local-sgd"])
@pytest.mark.parametrize("library", ["hf-ddp", None])
def test_report_proposes_custom_algorithms_and_names_the_users_own_sends(library, scheme):
    plan = ON_A_RING.replace(library=library, scheme=scheme, nodes=4, global_=8)
    text = unwrap(simulate(plan).text())
    assert "written with send/recv" in text
    other_time = seconds(step_time(plan, algorithm="fastest"))
    assert re.search(rf'algorithm = "fastest": time \S+ \({other_time}\)', text)


@pytest.mark.parametrize("library", ["hf-ddp", None])
def test_sweep_gives_both_times(library):
    plan = ON_A_RING.replace(library=library, nodes=4, global_=8)
    nccl, own = (step_time(plan, algorithm=name) for name in ("library", "fastest"))
    sweep = scale(plan, {TOPOLOGY: ["switch", "ring"]})
    (option,) = select(sweep, "option")
    assert (option.where, option.is_relevant) == ("ring", True)
    assert (option.effect.step_time_s, option.effect.time_ratio) == pytest.approx((own, own / nccl))
    assert f"({seconds(own)})" in unwrap(sweep.text())
    switch, ring = sweep.rows
    assert switch["library_step_time_s"] is switch["fastest_step_time_s"] is None
    assert [ring["library_step_time_s"], ring["fastest_step_time_s"]] == pytest.approx([nccl, own])
    grid = scale(plan, {TOPOLOGY: ["switch", "ring"], "nodes": [2, 4]})
    assert [(each.where, each.effect) for each in select(grid, "option")] == [
        ("ring, 4 nodes", option.effect)
    ]


def test_close_times_and_named_algorithms_get_no_remark():
    fast = ON_A_RING.replace(link="infiniband-ndr", nodes=4, global_=256)
    for plan in (fast, ON_A_RING.replace(algorithm="ring")):
        assert "send/recv" not in scale(plan, {TOPOLOGY: ["switch", "ring"]}).text()


def test_gossip_beats_the_all_reduce_that_a_user_can_launch_on_a_ring():
    model = {"family": "gpt", "layers": 24, "hidden": 2048, "heads": 16}
    model |= {"sequence_length": 2048, "vocabulary": 51200}
    job = {"global_": 256, "micro": 4, "recompute": "selective", "precision": "fp16"}
    cluster = {"device": "a100-sxm4-80gb", "nodes": 32, "topology": "ring", "link": "ethernet-10"}
    plan = Plan(model=model, **job, **cluster)
    sweep = scale(plan, {"scheme": ["all-reduce", "gossip"]})
    all_reduce, gossip = sweep.rows
    times = all_reduce["step_time_s"], gossip["step_time_s"], all_reduce["fastest_step_time_s"]
    assert times == pytest.approx((5.48, 3.58, 3.21), rel=0.01)
    assert select(sweep, "best")[0].rows == (1,)


def test_collective_on_three_sparks_takes_nccls_measured_time():
    # autoscriptlabs/nccl-mesh-plugin, BENCHMARKS.md
    report = simulate(THREE_SPARKS)
    result = report.prediction
    assert result.time_s == pytest.approx(0.1239, rel=0.03)
    assert report.to_json()["fastest_time_s"] == pytest.approx(result.time_s / 2, rel=0.02)
    sweep = scale(THREE_SPARKS, {TOPOLOGY: ["switch", "ring"]})
    for answer in (report, sweep):
        (option,) = select(answer, "option")
        assert (option.effect.step_time_s, option.is_relevant) == (result.fastest_time_s, True)
    assert [row["fastest_time_s"] for row in sweep.rows] == [None, result.fastest_time_s]


@pytest.mark.parametrize("changes", [{}, {"library": None}, {"algorithm": "bidirectional-ring"}])
def test_export_states_the_time_of_the_job_that_it_launches(changes):
    script = export_plan(ON_A_RING.replace(**changes), to="transformers")
    time = float(re.search(r"Predicted step time: (\S+) s\.", script)[1])
    assert time == pytest.approx(7.89, rel=0.01)
    assert ("which this job does not run" in script) == ("algorithm" in changes)
    assert "NCCL_ALGO" not in script


def test_export_qualifies_the_time_of_a_job_that_does_not_fit():
    assert "out of memory" not in export_plan(ON_A_RING)
    assert "run out of memory." in export_plan(ON_A_RING.replace(micro=16, global_=128))


def test_export_sets_nccl_algo_only_if_the_whole_step_gains():
    plan = TWO_SITES.replace({"sites.latency": "20 ms", "network.window": "1 GiB"})
    script = export_plan(plan)
    assert "export NCCL_ALGO=allreduce:Tree\n" in script
    tree_time = step_time(plan, algorithm="double-binary-tree")
    assert f"Predicted step time: {seconds(tree_time)}." in script
    assert tree_time < step_time(plan, algorithm="library")
    for changes in ({"algorithm": "library"}, {"cluster.sites": None}):
        assert "NCCL_ALGO" not in export_plan(plan.replace(**changes))


def test_nccl_algo_also_applies_to_the_all_reduces_of_tp():
    with_tp = TWO_SITES.replace(tensor=8, sequence=False, micro=16, global_=512)
    pipeline = with_tp.replace(pipeline=2)  # only its sends cross between the sites
    script = export_plan(pipeline)
    assert "NCCL_ALGO" not in script
    assert f"Predicted step time: {seconds(step_time(pipeline, algorithm='library'))}." in script

    # The tree shortens the gradients' all-reduce, but takes NVLS from TP.
    far = with_tp.replace({"cluster.sites.latency": "200 ms", "cluster.nodes": 16}, global_=4096)
    script = export_plan(far)
    assert "export NCCL_ALGO=allreduce:Tree\n" in script
    time = float(re.search(r"Predicted step time: (\S+) s\.", script)[1])
    assert step_time(far, algorithm="double-binary-tree") < 0.99 * time
