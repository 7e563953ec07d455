"""A report gives its answer first, and then the assumptions on which it depends."""

import json
import re
from html import unescape
from math import log

import pytest

from rehearsal import Plan, import_plan, scale, simulate
from rehearsal.simulator.output.findings.as_text import format_effect
from rehearsal.simulator.prediction import proposals
from rehearsal.simulator.prediction.predict import predict
from rehearsal.units import format_dollars
from tests.findings import list_shown_assumptions, select
from tests.simulator.reports import find_assumption, unwrap

GIB = 2**30
COMPILED = Plan(
    model={"name": "llama3-8b", "sequence_length": 40960, "kernels": "compiled"},
    batch={"global": 8, "micro": 1},
    parallelism={"recompute": "full"},
    training={"library": "fsdp"},
    cluster={"device": "h100", "gpus_per_node": 8},
)
VERL_SCRIPT = """python3 -m verl.trainer.main_ppo algorithm.adv_estimator=grpo \\
  actor_rollout_ref.model.path=./weights/Qwen3-4B data.train_batch_size=32 \\
  data.max_prompt_length=1024 data.max_response_length=4096 \\
  actor_rollout_ref.actor.ppo_mini_batch_size=32 \\
  actor_rollout_ref.actor.ppo_micro_batch_size_per_gpu=2 actor_rollout_ref.rollout.n=8 \\
  actor_rollout_ref.rollout.max_model_len=5120 trainer.nnodes=2 trainer.n_gpus_per_node=8
"""


@pytest.fixture(scope="module")
def compiled():
    return simulate(COMPILED)


def test_job_that_fits_only_with_a_compiled_loss_says_so(compiled):
    first = compiled.assumptions[0]

    assert (compiled.status, compiled.fits) == ("completed", "close")
    assert (first.key, first.value, first.fits) == ("model.fused_loss", True, "no")
    assert first.reverses_verdict
    assert first.memory_peak_bytes == pytest.approx(104 * GIB, rel=0.01)
    for text in (compiled.text(), unescape(compiled._repr_html_())):
        assert "a compiled loss" in text
        assert re.search(r"with model.fused_loss = false: time \+1% .*, peak 103 GiB, OOM", text)


def test_job_that_is_oom_only_with_an_unfused_loss_says_so():
    result = simulate(COMPILED.replace({"model.kernels": "fused-norm"}))

    assert result.fits == "no"
    assert find_assumption(result, "model.fused_loss").reverses_verdict
    assert "model.fused_loss" in list_shown_assumptions(result)


def test_short_name_of_a_gpu_assumes_its_memory():
    result = simulate(COMPILED.replace({"cluster.device": "a100", "model.fused_loss": True}))
    assumption = find_assumption(result, "cluster.device")

    assert assumption.alternative == {"cluster.device": "a100-sxm4-40gb"}
    assert (result.fits, assumption.fits) == ("yes", "close")
    assert assumption.key in list_shown_assumptions(result)


def test_stated_key_is_no_assumption():
    result = simulate(COMPILED.replace({"model.fused_loss": True}))

    assert find_assumption(result, "model.fused_loss") is None


def test_reversed_verdict_is_shown_even_if_three_effects_are_larger():
    plan = Plan(
        model={"name": "llama3-8b", "sequence_length": 4096},
        batch={"global": 16, "micro": 1, "padding": "longest"},
        training={"library": "fsdp"},
        cluster={"device": "a100", "nodes": 2, "gpus_per_node": 8},
    )
    result = simulate(plan)
    smaller_gpu = find_assumption(result, "cluster.device")

    assert not any(each.reverses_verdict for each in result.assumptions[:3])
    assert list_shown_assumptions(result)[:2] == [each.key for each in result.assumptions[:2]]
    assert smaller_gpu.key in list_shown_assumptions(result)


def test_every_assumption_is_in_the_json_and_in_the_explanation(compiled):
    rows = json.loads(json.dumps(compiled.to_json(assumptions=True)))["assumptions"]
    explanation = unwrap(compiled.text(explain=True))

    assert len({row["key"] for row in rows}) == len(rows) > 3
    assert {"hardware", "library", "default"} == {row["origin"] for row in rows}
    assert all(row["description"] in explanation for row in rows)
    assert compiled.notes == []


def test_effects_are_predicted_once_and_only_when_read(monkeypatch):
    plans = []
    monkeypatch.setattr(
        proposals, "predict", lambda plan, **options: plans.append(plan) or predict(plan, **options)
    )
    result = simulate(COMPILED)
    result.to_json()
    assert scale(COMPILED, {"batch.global": [8, 16]}).rows
    assert plans == []

    result.text()
    num_for_text = len(plans)
    num_alternatives = sum(each.alternative is not None for each in result.assumptions)
    assert 0 < num_for_text == num_alternatives == len(plans)


def test_imported_job_gives_its_verdict_first_and_its_guesses_by_effect(tmp_path):
    (tmp_path / "job.sh").write_text(VERL_SCRIPT, "utf-8")
    result = simulate(import_plan(tmp_path / "job.sh").plan)
    text = unwrap(result.text())
    guesses = [each for each in result.assumptions if each.origin == "guess" and each.alternative]
    sizes = [abs(log(guess.time_ratio)) for guess in guesses]

    assert text.index("fits:") < text.index("guessed")
    assert len(guesses) == 10
    assert sizes == sorted(sizes, reverse=True)
    # The interval already allows for this guess, which is the largest unknown.
    assert re.search(r"others, which --explain weighs: [\w, ]*response_length", text)
    assert "--set rollout.response_length=N" in text
    (max_sequences,) = select(result, "guessed", "rollout.max_sequences")
    assert (format_effect(max_sequences.effect), max_sequences.severity) == ("no effect", "detail")
    # No alternative can say what another model would change.
    (unweighed,) = (each for each in select(result, "guessed") if each.key and not each.effect)
    assert (unweighed.key, unweighed.severity) == ("model.name", "warning")


@pytest.mark.parametrize("topology", ["leaf-spine", "ring"])
def test_estimated_effects_on_a_large_graph_are_marked_and_within_5_percent(topology):
    network = {"topology": topology}
    plan = COMPILED.replace({"cluster.nodes": 32, "batch.global": 256, "cluster.network": network})
    result = simulate(plan.replace({"parallelism.zero": 0, "model.layers": 4}))
    assumptions = [each for each in result.assumptions if each.alternative]

    assert any(each.is_estimate for each in assumptions)
    for each in assumptions:
        simulated = simulate(result.plan.replace(each.alternative))
        tolerance = 0.05 if each.is_estimate else 1e-6
        assert each.step_time_s == pytest.approx(simulated.step_time_s, rel=tolerance)
        assert each.memory_peak_bytes == simulated.memory_peak_bytes
        (finding,) = select(result, "assumed", each.key)
        if "time" in (line := format_effect(finding.effect)):
            assert ("time about" in line) == each.is_estimate


def test_alternative_without_checkpointing_also_loses_the_offloading_that_needs_it():
    plan = Plan(
        model={
            "name": "qwen3-14b",
            "sequence_length": 4096,
            "lora_rank": 16,
            "quantization": "nf4",
        },
        batch={"global": 16, "mean_length": 1200},
        training={"library": "unsloth"},
        cluster={"device": "rtx-5090"},
    )
    result, changed = simulate(plan), simulate(plan.replace(recompute="none"))
    first = select(result, "assumed")[0]

    assert first.is_relevant
    assert first.overrides == {"parallelism.recompute": "none"}
    assert (first.effect.memory_peak_bytes, first.effect.fits) == (changed.memory_peak_bytes, "no")
    assert "peak 38.7 GiB, OOM" in result.text()


def test_automatic_choices_are_printed_where_others_would_hide_an_oom():
    plan = Plan(model="llama3-8b", batch={"global": 64}, device="a100", gpus_per_node=8)
    plan = plan.replace(sequence_length=2048)
    result = simulate(plan)
    smaller_gpu = find_assumption(result, "cluster.device")

    assert simulate(plan.replace(device="a100-sxm4-40gb")).fits == "yes" != smaller_gpu.fits
    assert smaller_gpu.alternative["batch.micro"] == result.plan.batch.micro
    assert simulate(plan.replace(smaller_gpu.alternative)).fits == smaller_gpu.fits


def test_first_screen_has_the_unknowns_and_the_layout_has_the_choices():
    plan = Plan(
        model="qwen3-30b-a3b", batch={"global": 64}, device="h100", gpus_per_node=8, nodes=2
    )
    result = simulate(plan.replace({"model.layers": 4, "expert": 16, "run.steps": 1000}))
    text, price = unwrap(result.text()), find_assumption(result, "run.price")
    keys = set(list_shown_assumptions(result))

    assert keys == {
        "run.price",
        "cluster.network.link",
        "cluster.fabric",
        "training.moe_dispatcher",
    }
    assert price.cost_usd == pytest.approx(4 * result.cost_usd)
    assert f"with run.price = 10.76: cost {format_dollars(price.cost_usd)}" in text
    assert f"x {result.job.model.tokens_per_sample:,} tokens" in text
    assert "chosen automatically: batch.micro" in text
    assert "with batch.micro" not in text
    assert "with batch.micro" in unwrap(result.text(explain=True))


@pytest.mark.parametrize(
    ("device", "network"),
    [
        ("a100-sxm4-80gb", ("ethernet-100", 1)),
        ("h100", ("tcpxo-200", 4)),
        ("b200", ("efav3-400", 8)),
        ("mi300x", ("roce-400", 4)),
    ],
)
def test_alternative_network_is_one_that_the_gpu_is_rented_with(device, network):
    result = simulate(
        Plan(model="gpt2", batch={"global": 16}, device=device, gpus_per_node=8, nodes=2)
    )

    assert tuple(find_assumption(result, "cluster.network.link").alternative.values()) == network
