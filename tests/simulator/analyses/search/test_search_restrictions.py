"""A search names the layouts that it left out, and what they would gain."""

import json
import re

import pytest

from rehearsal import Plan, search, simulate
from rehearsal.simulator.analyses.search import restrictions
from rehearsal.simulator.analyses.search.restrictions import RestrictionChecker

SMALL = Plan(
    model={"name": "llama3-8b", "layers": 4, "sequence_length": 2048, "vocabulary": 1024},
    batch={"global": 4},
    gpu="h100",
    gpus_per_node=1,
    recompute="full",
    tokens=1e9,
)
TITAN = {"library": "torchtitan", "nodes": 16, "gpus_per_node": 8}
MOE = Plan(
    model={"name": "qwen3-30b-a3b", "layers": 2, "sequence_length": 4096, "vocabulary": 1024},
    batch={"global": 64, "micro": 2},
    parallelism={"expert": 16},
    library="megatron-lm",
    gpu="h100",
    nodes=2,
    gpus_per_node=8,
)
MOE_KEYS = ["ep", "tp", "cp", "pp"]


def list_reports(result, *, explain=False):
    html = re.sub("</?code>", "`", result._repr_html_().replace("<span>$</span>", "$"))
    return [" ".join(result.text(explain=explain).split()), html, json.dumps(result.to_json())]


def test_a_cluster_search_says_what_a_kept_pipeline_size_costs_on_ethernet():
    plan = Plan(
        **TITAN, model="gemma3-27b", seq_len=8192, global_=512, gpu="a100", tokens=200e9, price=1.1
    )
    links = ["ethernet-100", "infiniband-hdr"]
    result = search(plan, "cost", over={"link": links}, keep=["pipeline", "context"])
    ethernet, infiniband = (
        entry["search"]["restrictions"][0] for entry in result.to_json()["machines"]
    )
    cost = ethernet["better"]["cost_usd"]
    assert cost < result.rows[0]["cost_usd"] / 3
    assert (infiniband["is_checked"], infiniband["better"]) == (True, None)
    assert [row["gain_without_keep"] for row in result.rows] == [ethernet["gain"], None]
    # Without the library, the pipeline may also split its backward pass, which saves still more.
    lifted = result.to_json()["machines"][0]["search"]["restrictions"]
    lowest = min(each["better"]["cost_usd"] for each in lifted if each["better"])
    saving = 100 - 100 * lowest / result.rows[0]["cost_usd"]
    assert "with pipeline and context kept" in result.text().splitlines()[0]
    # Ethernet would still lose, so that is a detail.
    for report in list_reports(result, explain=True):
        assert f"would cut the cost by {saving:.0f} %" in report
    assert lowest > result.rows[1]["cost_usd"]


def test_a_search_says_that_a_pipeline_which_the_library_lacks_would_halve_the_cost():
    plan = Plan(
        **TITAN,
        model="qwen3-32b",
        seq_len=4096,
        global_=1024,
        gpu="h100",
        link="roce-100",
        nics_per_node=1,
        tokens=300e9,
        price=2.0,
    )
    result = search(plan, "cost")
    (restriction,) = result.restrictions
    cost = restriction.better.measures.run.cost_usd
    assert cost < 0.6 * result.cost.money
    saving = 100 - 100 * cost / result.cost.money
    for report in list_reports(result):
        assert f"`--any-library` would cut the cost by {saving:.0f} %" in report
        assert "pipeline parallelism for Qwen3" in report


@pytest.mark.parametrize("objective", ["time", "throughput", "days", "cost", "energy"])
def test_the_gain_is_that_of_a_search_without_the_kept_key(objective):
    kept, free = search(SMALL, objective, keep=["recompute"]), search(SMALL, objective)
    (restriction,) = kept.restrictions
    ratio = kept.rows[0]["step_time_s"] / free.rows[0]["step_time_s"]
    assert 1 + restriction.gain == pytest.approx(ratio, rel=0.03)
    assert "dropping `--keep recompute` would cut the " in kept.answer
    assert (free.restrictions, "kept" in free.text()) == ((), False)


def test_lifting_a_kept_key_can_save_gpus():
    plan = Plan(
        model="llama3-8b", seq_len=512, global_=8, gpu="h100", gpus_per_node=1, nodes=8, pp=8
    )
    result = search(plan, "devices", nodes=[4, 8], keep=["pp"])
    assert "would cut the GPU count by 50 %" in result.answer
    assert simulate(result.restrictions[0].better.plan).fits == "yes"


def test_a_gain_that_needs_both_restrictions_lifted_is_found():
    plan = SMALL.replace(library="ddp", nodes=2, link="ethernet-1")
    kept, _, both = search(plan, keep=["tp", "pp"]).restrictions
    assert kept.better is None
    assert (both.kept, both.library, both.better.plan.parallelism.data) == (kept.kept, "ddp", 1)


def test_kernels_are_not_checked_where_memory_ruled_nothing_out(monkeypatch):
    monkeypatch.setattr(restrictions, "SaverSearch", None)
    assert search(SMALL.replace(library="hf-fsdp"), fresh=True).best


def test_a_harmless_kept_key_is_named_without_a_figure():
    text = search(SMALL, keep=["zero"]).text()
    assert "with zero kept" in text
    assert "--keep" not in text


def test_a_swept_key_is_no_restriction():
    assert "kept" not in search(SMALL, over={"recompute": ["full"]}, keep=["recompute"]).text()


def test_a_cluster_that_misses_the_deadline_only_through_a_kept_key_is_named():
    days = 0.95 * search(SMALL, keep=["recompute"]).cost.time_s / 86_400
    result = search(SMALL, over={"gpu": ["h100"]}, keep=["recompute"], within={"days": days})
    assert result.best is None
    (option,) = (each for each in result.findings if each.kind == "option")
    assert (option.key, option.rows, option.is_relevant) == ("parallelism.recompute", (0,), True)
    assert option.effect.changes_winner
    assert simulate(option.apply()).cost.time_s < days * 86_400
    assert "so this row could win" in result.answer


def test_a_check_that_was_cut_short_claims_nothing(monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    late = search(SMALL, keep=["zero"], budget=1e-6, fresh=True)
    monkeypatch.setattr(RestrictionChecker, "check_all", interrupt)
    interrupted = search(SMALL, keep=["zero"], fresh=True)
    assert interrupted.is_interrupted
    for result in (late, interrupted):
        assert result.best
        assert "with zero kept" in result.text()
        assert not result.restrictions[0].is_checked


def test_the_gain_of_another_dispatcher_is_that_of_a_search_with_it():
    result = search(MOE, keep=MOE_KEYS)
    tuned = search(MOE.replace(moe_dispatcher="hybridep"), keep=MOE_KEYS)
    winner, restriction = result.rows[0], result.to_json()["restrictions"][-1]
    ratio = winner["step_time_s"] / tuned.rows[0]["step_time_s"]
    assert 1 + winner["gain_with_other_dispatcher"] == pytest.approx(ratio, rel=0.05)
    assert result.best.moe_dispatcher == "nccl"
    proposed = simulate(MOE.replace(restriction["better"]["set"]))
    assert proposed.step_time_s == pytest.approx(restriction["better"]["step_time_s"], rel=0.01)
    for report in list_reports(result):
        assert "`--set moe_dispatcher=hybridep` would cut the step time" in report
    assert "dispatcher" not in tuned.answer
    cached = search(MOE, keep=MOE_KEYS)
    assert cached.restrictions[-1].better.plan.moe_dispatcher == "hybridep"


def test_a_swept_dispatcher_is_no_restriction():
    result = search(MOE, over={"moe_dispatcher": ["nccl"]}, keep=MOE_KEYS)
    assert "hybridep" not in result.answer


def test_an_rl_search_tries_another_dispatcher_on_its_winner():
    rollout = {"prompts": 64, "samples_per_prompt": 8, "prompt_length": 4000}
    rollout |= {"response_length": 8, "max_response_length": 16, "tensor": 1}
    plan = MOE.replace({"rollout": rollout, "training.objective": "grpo", "batch.global": 512})
    restriction = search(plan, keep=[*MOE_KEYS, "rollout.tensor", "rollout.gpus"]).restrictions[-1]
    assert restriction.better.plan.moe_dispatcher == restriction.dispatcher == "hybridep"


def test_a_precision_aware_optimizer_stays_distributed():
    plan = SMALL.replace(library="megatron-lm", gpus_per_node=2, precision_aware_optimizer=True)
    result = search(plan, keep=["tp", "pp", "cp"])
    assert min(point.plan.parallelism.zero for point in result.ranked) == 1
