"""A report gives its answer first, and then the assumptions on which it depends."""

import json
from html import unescape
from math import log

import pytest

from rehearsal import Plan, import_plan, scale, simulate
from rehearsal.simulator.planning.variants import Variant
from rehearsal.simulator.prediction.assumptions import effects
from rehearsal.simulator.prediction.assumptions.effects import select_leading
from rehearsal.simulator.prediction.predict import predict_like
from tests.oracles.plan_generator import generate_plan
from tests.oracles.simulator_access import is_benchmark, load
from tests.sample_sizes import get_sample_size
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
        assert "with model.fused_loss = false: time +1%, peak 103 GiB, OOM" in text


def test_job_that_is_oom_only_with_an_unfused_loss_says_so():
    result = simulate(COMPILED.replace({"model.kernels": "fused-norm"}))

    assert result.fits == "no"
    assert find_assumption(result, "model.fused_loss").reverses_verdict
    assert find_assumption(result, "model.fused_loss") in select_leading(result)


def test_short_name_of_a_gpu_assumes_its_memory():
    result = simulate(COMPILED.replace({"cluster.device": "a100", "model.fused_loss": True}))
    assumption = find_assumption(result, "cluster.device")

    assert assumption.alternative == {"cluster.device": "a100-sxm4-40gb"}
    assert (result.fits, assumption.fits) == ("yes", "close")
    assert assumption in select_leading(result)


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
    assert select_leading(result) == [*result.assumptions[:2], smaller_gpu]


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
        effects, "predict_like", lambda *args: plans.append(args[1]) or predict_like(*args)
    )
    result = simulate(COMPILED)
    result.to_json()
    scale(COMPILED, {"batch.global": [8, 16]}).text()
    assert plans == []

    result.text()
    assert len(plans) == sum(each.alternative is not None for each in result.assumptions) > 0


@pytest.mark.slow
def test_imported_job_gives_its_verdict_first_and_its_guesses_by_effect(tmp_path):
    (tmp_path / "job.sh").write_text(VERL_SCRIPT, "utf-8")
    result = simulate(import_plan(tmp_path / "job.sh").plan)
    text = unwrap(result.text())
    guesses = [each for each in result.assumptions if each.origin == "guess" and each.alternative]
    sizes = [abs(log(guess.time_ratio)) for guess in guesses]

    assert len(text.partition("fits:")[0].split()) <= 70
    assert len(guesses) == 10
    assert sizes == sorted(sizes, reverse=True)
    assert find_assumption(result, "rollout.response_length") in select_leading(result)
    assert "max_sequences (no effect)" in text
    # No alternative can say what another model would change.
    assert text.count("WARNING") == text.count("WARNING guessed model.name") == 1


@pytest.mark.slow
def test_estimated_effects_on_a_large_graph_are_close_to_simulated_ones():
    network = {"link": "roce-100", "topology": "leaf-spine", "leaves": 4, "spines": 2}
    plan = COMPILED.replace({"cluster.nodes": 32, "batch.global": 256, "cluster.network": network})
    assumptions = [each for each in simulate(plan).assumptions if each.alternative]

    assert len(assumptions) >= 3
    for assumption in assumptions:
        simulated = simulate(plan.replace(assumption.alternative))
        assert assumption.step_time_s == pytest.approx(simulated.step_time_s, rel=0.1)
        assert assumption.memory_peak_bytes == simulated.memory_peak_bytes


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [s for s in range(get_sample_size(30)) if not is_benchmark(generate_plan(s)[0])]
)
def test_effect_is_that_of_the_alternative_alone(seed):
    result = simulate(load(generate_plan(seed)[0]))
    plan = with_fixed_choices(result)
    unchanged = predict_like(result, plan)

    assert unchanged.step_time_s == pytest.approx(result.step_time_s)
    assert unchanged.memory_peak_bytes == pytest.approx(result.memory_peak_bytes)
    for assumption in select_leading(result)[:1]:
        changed = simulate(Variant(assumption.alternative).apply(plan))
        assert assumption.step_time_s == pytest.approx(changed.step_time_s)
        assert assumption.fits == changed.fits
    assert max(map(len, result.text().splitlines())) <= 100
