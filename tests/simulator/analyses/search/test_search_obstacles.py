"""A search without a layout gives its true reason, and a change with which it has one."""

from random import Random

import pytest

from rehearsal import Plan, search, simulate
from rehearsal.simulator.analyses.search import hardware_search
from rehearsal.simulator.errors import Infeasible, PlanError
from rehearsal.simulator.prediction.oom_remedies import find_remedies
from rehearsal.simulator.prediction.predict import predict
from tests.findings import select
from tests.oracles.search_claims import check_promise


def build_plan(model, batch, device, gpus=8, library="hf-fsdp", **model_keys):
    return Plan(
        model={"name": model, **model_keys},
        batch={"global": batch},
        training={"library": library},
        cluster={"device": device, "gpus_per_node": gpus},
    )


SAVERS = ["reduce_each", "expandable_segments"]  # with which these jobs would have a layout
QWEN = build_plan("qwen3-8b", 64, "h100", sequence_length=4096)
WORKSTATION = build_plan("qwen3-8b", 32, "a6000", gpus=4, sequence_length=2048)
SMALL = build_plan("llama3.2-1b", 16, "h100", gpus=2, library="ddp", sequence_length=1024)


def read(result):
    return " ".join(result.text().split())


def test_a_batch_that_does_not_divide_is_not_called_memory():
    result = search(QWEN, over={"nodes": [1, 3]}, keep=SAVERS)
    text, reason = read(result), "64 samples do not divide among 24 GPUs"
    assert f"invalid row 2: {reason}" in text
    assert "remedy row 2: with batch.global = 72 (changes the training), a layout fits" in text
    assert "65.8 GiB" in text
    assert "in memory" not in text
    cause = f"{reason} in any layout that the library can launch: hf-fsdp does not support pipeline"
    assert result.to_json()["machines"][1]["reason"].startswith(cause)
    assert len(result.rows) == 1
    for finding in select(result, "remedy"):
        check_promise(finding)


def test_a_dispatcher_is_checked_although_the_plans_own_layout_is_invalid():
    plan = build_plan("mixtral-8x7b", 1024, "h100", library="megatron-lm")
    result = search(plan, over={"nodes": [8, 9]})
    assert [row["cluster.nodes"] for row in result.rows] == [8, 9]


def test_an_error_of_one_row_does_not_end_the_search(monkeypatch):
    def fail_on_two_nodes(search_input, *args):
        if search_input.plan.cluster.nodes == 2:
            raise Infeasible("it cannot run")
        return search_layouts(search_input, *args)

    search_layouts = hardware_search.search_layouts
    monkeypatch.setattr(hardware_search, "search_layouts", fail_on_two_nodes)
    result = search(SMALL, over={"nodes": [2, 1]})
    assert result.best.cluster.nodes == 1
    assert "row 2: it cannot run" in result.text()
    with pytest.raises(PlanError, match="margin"):
        search(SMALL, over={"nodes": [1, 4]}, margin=2)


def test_longer_contexts_name_the_option_with_which_they_fit():
    plan = build_plan("llama3-8b", 8, "a100")
    result = search(plan, over={"sequence_length": [65536, 131072, 262144]}, keep=SAVERS)
    assert [row.obstacle.cause for row in result.results[1:]] == ["near OOM", "memory"]
    assert result.text().count("  kernels = liger") == 2
    for row in result.results[1:]:
        best = search(plan.replace({**row.settings, **row.obstacle.flags}), keep=SAVERS).best
        assert simulate(best).step_time_s == row.obstacle.point.measures.step_time_s


def test_a_plan_without_a_network_gets_an_option_and_a_second_node():
    result = search(WORKSTATION, keep=SAVERS)
    assert result.best is None
    assert 'with model.kernels = "liger", a layout fits (' in read(result)
    assert "32 times" not in read(result)
    assert "next step search again: --set kernels=liger" in read(result)
    remedies = [each for each in result.findings if each.overrides]
    assert len(remedies) == len(result.relaxations)
    assert (remedies[0].key, remedies[-1].key) == ("model.kernels", "cluster.network.link")
    for remedy in remedies:
        check_promise(remedy)
    assert result.relaxations[-1].startswith("with 2 nodes on ethernet-100, a layout fits")
    assert search(WORKSTATION, keep=SAVERS).to_json() == result.to_json()  # from the cache
    assert "need an inter-node network" in search(WORKSTATION, nodes=[2]).obstacle.reason


def test_a_layout_that_the_library_cannot_launch_is_not_called_memory():
    for nodes in (1, 2):
        result = search(SMALL.replace(tensor=2), keep=["tensor"], nodes=[nodes])
        obstacle = result.obstacle
        assert (obstacle.cause, obstacle.remedy, obstacle.flags) == ("library", "--any-library", {})
        assert "no layout can run reason ddp " in read(result)


@pytest.mark.parametrize("seed", range(40))
def test_a_search_knows_that_a_job_fits_if_a_report_advises_a_plan_that_does(seed):
    rng = Random(seed)
    plan = build_plan(
        rng.choice(["qwen3-4b", "llama3-8b", "qwen3-14b", "qwen3-32b"]),
        rng.choice([8, 32]),
        rng.choice(["a100", "a6000", "l4", "a100-sxm4-40gb"]),
        rng.choice([2, 4, 8]),
        rng.choice(["hf-fsdp", "deepspeed", "torchtitan", "megatron-lm", "ddp"]),
        sequence_length=rng.choice([2048, 16384, 65536]),
    )
    result, report = search(plan), predict(plan)
    is_advised = any(not remedy.changes_training for remedy in find_remedies(report))
    is_known = result.best or result.obstacle.flags or result.obstacle.cause == "near OOM"
    assert is_known or not (is_advised or report.status == "completed")
    if result.obstacle and result.obstacle.point:
        assert simulate(result.obstacle.point.plan).fits != "no"


def test_a_batch_that_divides_only_with_a_feature_that_the_library_lacks_blames_the_library():
    plan = build_plan("qwen3-8b", 16, "h200", gpus=3, library="torchtitan", sequence_length=1024)
    plan = plan.replace(tokens=1e9, price=1.0, title="Three")
    rival = plan.replace(gpus_per_node=2, price=9.0, title="Two")
    result = search([rival, plan], "cost")
    (invalid,) = select(result, "invalid")
    assert "does not support pipeline parallelism" in invalid.text
    remedy, layout = select(result, "remedy")
    assert remedy.text.endswith("so this row could win")
    assert layout.overrides["training.library"] == "torchtitan-0.4"
    assert simulate(layout.apply()).cost_usd < simulate(result.best).cost_usd
    dearer = search([rival, plan.replace(price=90.0)], "cost")
    assert "could win" not in read(dearer)
