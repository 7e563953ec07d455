"""Plans with `[rollout]`: validation, the prediction, and every way of showing it."""

import json

import pytest

from rehearsal import Plan, PlanError, compare, scale, search, simulate
from rehearsal.simulator.output.plot.timeline import plot_timeline
from rehearsal.simulator.output.reporting.chrome_trace import write_trace
from rehearsal.simulator.output.reporting.report import text_report
from rehearsal.simulator.prediction.rollout import generators
from tests.paths import ROOT
from tests.simulator.reports import explained_report

EXAMPLE = ROOT / "plans" / "grpo-qwen3-32b-128gpu.toml"
COLOCATED = Plan.from_mapping(
    {
        "model": {"name": "llama3-8b"},
        "batch": {"global": 32, "micro": 1, "padding": "packed"},
        "training": {"objective": "grpo", "library": "fsdp"},
        "rollout": {
            "prompts": 16,
            "samples_per_prompt": 4,
            "prompt_length": 100,
            "response_length": 600,
            "max_response_length": 1948,
        },
        "cluster": {"device": "h100", "nodes": 2, "gpus_per_node": 8},
    }
)
SEPARATE = COLOCATED.replace({"rollout.gpus": 8})
SCHEMES = {
    "colocated": COLOCATED,
    "lockstep": SEPARATE,
    "one-step-off": SEPARATE.replace({"rollout.max_staleness": 1}),
    "asynchronous": SEPARATE.replace({"rollout.max_staleness": 3}),
    "colocated-asynchronous": COLOCATED.replace(max_staleness=1, in_flight_updates=True),
}


@pytest.fixture(scope="module")
def results():
    return {name: simulate(plan) for name, plan in SCHEMES.items()}


def predict_phases(changes, plan=COLOCATED):
    return simulate(plan.replace(changes)).rollout.phases


@pytest.mark.parametrize("scheme", SCHEMES)
def test_json_has_phases_idle_shares_and_staleness(results, scheme):
    data = json.loads(json.dumps(results[scheme].to_json()))
    assert list(data["phases"]) == ["generation_s", "logprob_s", "update_s", "weight_sync_s"]
    assert data["rollout"]["scheme"] == scheme
    assert all(0 <= share < 1 for share in data["rollout"]["idle"].values())
    assert sum(data["rollout"]["staleness_shares"]) == pytest.approx(1)
    assert data["staleness"]["max"] <= SCHEMES[scheme].rollout.max_staleness
    assert sum(data["breakdown"].values()) == pytest.approx(data["step_time_s"])
    assert data["samples_per_s"] * data["step_time_s"] == pytest.approx(64)
    assert (data["world_size"], data["interval_kind"], data["fits"]) == (16, "rollout", "yes")


@pytest.mark.parametrize("scheme", ["colocated", "lockstep", "colocated-asynchronous"])
def test_phases_add_up_without_overlap(results, scheme):
    assert sum(results[scheme].rollout.phases) == pytest.approx(results[scheme].step_time_s)


def test_one_step_off_hides_training_behind_generation(results):
    generation, logprob, update, sync = results["one-step-off"].rollout.phases
    expected = max(generation, logprob + update) + sync
    assert results["one-step-off"].step_time_s == pytest.approx(expected, rel=0.01)


def test_staleness_shortens_a_step_that_waits_for_its_tail(results):
    lockstep, one_step_off, asynchronous = (results[name].step_time_s for name in [*SCHEMES][1:4])
    assert lockstep > one_step_off > asynchronous >= sum(results["lockstep"].rollout.phases[1:])


def test_paused_responses_share_their_tail_between_two_steps(results):
    whole, paused = (results[name].rollout for name in ("colocated", "colocated-asynchronous"))
    assert 0.5 < paused.phases.generation_s / whole.phases.generation_s < 0.7
    assert paused.phases[1:] == whole.phases[1:]
    assert paused.staleness.max == 1


def test_updates_wait_for_the_fullest_rank_unless_each_is_balanced():
    def find_imbalance(changes):
        plan = COLOCATED.replace({"training.library": "hf-fsdp", **changes})
        return simulate(plan).rollout.micro_batches.imbalance

    assert find_imbalance({}) > 1.2
    assert find_imbalance({"batch.global": 64}) == find_imbalance({"training.tool": "nemo-rl"}) == 1


def test_verl_copies_the_optimizer_in_its_update_and_the_weights_in_every_phase():
    plan = COLOCATED.replace({"training.library": "hf-fsdp", "training.tool": "verl"})
    kept, optimizer, weights = (
        predict_phases({"rollout.offload": names}, plan)
        for names in ([], ["optimizer"], ["weights"])
    )
    assert optimizer.update_s > kept.update_s
    assert (optimizer.logprob_s, optimizer.weight_sync_s) == (kept.logprob_s, kept.weight_sync_s)
    assert all(a > b for a, b in zip(weights[1:], kept[1:], strict=True))


def test_trainer_gets_the_gpus_that_do_not_generate():
    assert (COLOCATED.parallelism.data, SEPARATE.parallelism.data) == (16, 8)
    within_nodes = COLOCATED.replace({"rollout.gpus": 12})
    assert simulate(within_nodes).job.cluster.gpus_per_node == 2


def test_derived_sequence_length_follows_the_responses_and_is_not_dumped(tmp_path):
    assert COLOCATED.model.sequence_length == 2048
    (tmp_path / "plan.toml").write_text(COLOCATED.dump())
    loaded = Plan.load(tmp_path / "plan.toml")
    assert loaded == COLOCATED
    assert loaded.replace({"rollout.max_response_length": 3996}).model.sequence_length == 4096


def test_long_tail_costs_generation_time(results):
    assert predict_phases({"rollout.length_spread": 0}).generation_s < (
        0.5 * results["colocated"].rollout.phases.generation_s
    )


def test_small_cache_preempts_and_slows_generation():
    crowded = COLOCATED.replace({"rollout.prompts": 512, "rollout.tensor": 1})
    roomy, tight = (simulate(crowded.replace(memory_fraction=x)).rollout for x in (0.8, 0.25))
    assert roomy.generator_totals.num_preemptions == 0 < tight.generator_totals.num_preemptions
    assert tight.phases.generation_s > 1.3 * roomy.phases.generation_s


def test_padding_reference_critic_and_oversampling_change_their_own_phases(results):
    base = results["colocated"].rollout.phases
    assert predict_phases({"batch.padding": "max-length"}).update_s > 1.2 * base.update_s
    assert predict_phases({"training.reference_model": False}).logprob_s < 0.6 * base.logprob_s
    assert predict_phases({"training.objective": "ppo"}).update_s > 1.7 * base.update_s
    # With this budget, other samples do not change the number of micro-batches.
    base, oversampled = (
        predict_phases({"batch.micro": 2, "rollout.oversampling": n}) for n in (1, 8)
    )
    assert oversampled.generation_s > 1.1 * base.generation_s
    assert oversampled.update_s == pytest.approx(base.update_s, rel=0.1)


def test_profile_sets_the_rl_parameters(results, tmp_path):
    profile = tmp_path / "site.toml"
    profile.write_text(
        'format = 1\nbasis = "test"\nbase = "h100"\n[parameters]\n'
        '"software.rl_update" = 3.0\n"software.decode_host" = "20 ms"\n'
    )
    base = results["colocated"].rollout.phases
    phases = predict_phases({"cluster.profile": str(profile)})
    assert phases.update_s > 1.5 * base.update_s
    assert phases.generation_s > 2 * base.generation_s
    assert phases.logprob_s == pytest.approx(base.logprob_s)


def test_weights_are_gathered_and_broadcast_on_the_plans_network(results):
    gather, broadcast = results["lockstep"].rollout.weight_sync.collectives
    assert (gather.op, gather.ranks, broadcast.op) == ("all-gather", 8, "broadcast")
    assert broadcast.bytes == 2 * 8_030_261_248
    slow_network = {"cluster.network": {"link": "ethernet-25", "nics_per_node": 1}}
    line_time = broadcast.bytes / (25e9 / 8)
    assert line_time < predict_phases(slow_network, SEPARATE).weight_sync_s < 3 * line_time
    adapters = predict_phases({**slow_network, "model.lora_rank": 16}, SEPARATE)
    assert adapters.weight_sync_s < 0.1 * line_time


def test_oversubscribed_topology_slows_the_broadcast():
    def broadcast_time(oversubscription):
        network = {"topology": "leaf-spine", "link": "infiniband-ndr", "leaves": 2, "spines": 1}
        network["oversubscription"] = oversubscription
        plan = SEPARATE.replace(
            {"cluster.nodes": 4, "rollout.gpus": 16, "cluster.network": network}
        )
        return simulate(plan).rollout.weight_sync.collectives[-1].time_s

    assert broadcast_time(8) > 2 * broadcast_time(1)


def test_generators_at_another_site_get_their_weights_over_its_link(results):
    sites = {"count": 2, "bandwidth": "10 Gbit/s", "latency": "20 ms"}
    phases, nearby = predict_phases({"cluster.sites": sites}, SEPARATE), results["lockstep"]
    assert 1 < phases.weight_sync_s / (2 * 8_030_261_248 / (10e9 / 8)) < 1.1
    assert phases.update_s == pytest.approx(nearby.rollout.phases.update_s)


def test_colocated_trainer_offloads_only_if_it_must(results):
    assert results["colocated"].rollout.memory.offloaded_states == 0
    record = simulate(COLOCATED.replace(memory_fraction=0.95)).rollout
    assert record.weight_sync.offload_time > 0
    assert record.memory.by_phase.generation_bytes <= results["colocated"].memory_device.memory


def test_generator_that_cannot_hold_its_weights_is_oom_with_a_working_remedy():
    plan = COLOCATED.replace({"rollout.tensor": 1, "rollout.memory_fraction": 0.15})
    result = simulate(plan)
    assert (result.status, result.fits) == ("out_of_memory", "no")
    assert "OOM: a generator needs" in text_report(result)
    assert simulate(plan.replace(result.to_json()["remedy"]["change"])).fits == "yes"


@pytest.mark.parametrize("bound", [0, 3])
def test_a_few_generators_stand_for_all(monkeypatch, bound):
    changes = {"cluster.nodes": 8, "rollout.gpus": 32, "rollout.prompts": 128}
    plan = SEPARATE.replace({**changes, "batch.global": 512, "rollout.max_staleness": bound})
    times = []
    for limit in (1, 10**7):
        monkeypatch.setattr(generators, "_MAX_SIMULATED_RESPONSES", limit)
        times.append(simulate(plan).step_time_s)
    assert times[0] == pytest.approx(times[1], rel=0.05)


def test_file_of_lengths_is_read_beside_the_plan(tmp_path):
    (tmp_path / "lengths.txt").write_text("# tokens\n100, 300\n[200.0, 5000]\n")
    text = COLOCATED.dump().replace("response_length = 600.0", 'lengths_file = "lengths.txt"')
    (tmp_path / "plan.toml").write_text(text)
    record = simulate(tmp_path / "plan.toml").rollout
    assert record.sample_length == 100 + (100 + 300 + 200 + 1948) / 4


@pytest.mark.parametrize(
    ("run", "steps"),
    [
        ({"steps": 7}, 7),
        ({"samples": 640}, 10),
        ({"epochs": 2, "dataset": 160}, 20),
        ({"tokens": 448_000}, 10),
    ],
)
def test_run_counts_rl_steps_and_bills_all_gpus(run, steps):
    cost = simulate(SEPARATE.replace({"run": run})).cost
    assert cost.steps == steps
    assert cost.device_hours == pytest.approx(16 * cost.time_s / 3600)


@pytest.mark.parametrize(
    ("changes", "key", "text"),
    [
        ({"training.objective": None}, "training.objective", "grpo"),
        ({"rollout.max_staleness": 1}, "rollout.max_staleness", "rollout.gpus"),
        ({"batch.max_tokens": 4096, "batch.micro": 2}, "batch.max_tokens", "remove one"),
        ({"batch.max_tokens": 4096, "rollout": None}, "batch.max_tokens", "requires [rollout]"),
        ({"rollout.expert": 2}, "rollout.expert", "no experts"),
        ({"model.name": "mixtral-8x7b", "rollout.expert": 16}, "rollout.expert", "1, 2, 4, 8"),
        ({"rollout.gpus": 16}, "rollout.gpus", "colocate"),
        ({"rollout.gpus": 5}, "rollout.gpus", "multiple of 8"),
        ({"rollout.tensor": 3}, "rollout.tensor", "1, 2, 4, 8, 16"),
        ({"rollout.response_length": 2000}, "rollout.response_length", "max_response_length"),
        ({"rollout.response_length": None}, "rollout", "lengths_file"),
        (
            {"rollout.response_length": None, "rollout.lengths_file": "none.txt"},
            "rollout.lengths_file",
            "No such file",
        ),
        ({"rollout.prompts": 2**20}, "rollout.prompts", "limit"),
        ({"batch.global": 48}, "batch.global", "try"),
        ({"model.sequence_length": 1024}, "model.sequence_length", "2048"),
        ({"model.name": "bert-large", "model.sequence_length": 512}, "rollout", "decoder-only"),
        ({"cluster.jitter": 0.1}, "cluster.jitter", "remove"),
    ],
)
def test_invalid_rollout_names_the_key_and_the_fix(changes, key, text):
    with pytest.raises(PlanError) as caught:
        COLOCATED.replace(changes)
    assert any(issue.key == key and text in issue.format() for issue in caught.value.faults)


def test_report_states_phases_staleness_and_accuracy(results):
    report = explained_report(results["asynchronous"])
    for text in (
        "phases of an RL step",
        "staleness mean",
        "no blind test had RL",
        "assumed 90% interval",
    ):
        assert text in report


def test_rl_without_rollout_is_an_update_and_has_no_duration_or_cost():
    plan = COLOCATED.replace({"rollout": None, "run.steps": 100, "run.price": 2.0})
    result = simulate(plan)
    assert result.cost is result.duration_s is result.cost_usd is None
    assert "cost" not in result.to_json()
    text = result.text()
    assert "  update time " in text
    assert "add [rollout]" in text
    assert "full run" not in text
    assert "$" not in text
    sweep = scale(plan, {"recompute": ["none", "full"]})
    assert not any(row.get("duration_s") or row.get("cost_usd") for row in sweep.rows)
    assert "one policy update" in sweep.text()
    assert compare(plan, plan.replace(recompute="full")).costs is None
    with pytest.raises(PlanError, match=r"add \[rollout\]"):
        search(plan, objective="cost")
    assert simulate(COLOCATED.replace({"run.steps": 100})).duration_s > 100 * result.step_time_s


def test_timeline_and_trace_show_trainer_and_generators(results, tmp_path):
    result = results["one-step-off"]
    labels = [label.get_text() for label in plot_timeline(result).axes[0].get_yticklabels()]
    assert labels == ["trainer", *(f"generator {index}" for index in range(8))]
    write_trace(result, tmp_path / "trace.json")
    events = json.loads((tmp_path / "trace.json").read_text())["traceEvents"]
    categories = {event["cat"] for event in events if event["ph"] == "X"}
    assert categories == {"generation", "logprob", "update", "weight_sync"}


def test_scale_and_compare_take_rl_plans(results):
    points = scale(COLOCATED, over={"rollout.gpus": [0, 8]}).points
    expected = [results[name].step_time_s for name in ("colocated", "lockstep")]
    assert [point.measures.step_time_s for point in points] == pytest.approx(expected)
    assert "rollout.max_staleness" in str(compare(SEPARATE, SCHEMES["one-step-off"]).to_json())


def test_example_plan_fits():
    assert simulate(EXAMPLE).fits == "yes"


def test_update_overhead_shrinks_with_the_model(tmp_path):
    profile = tmp_path / "site.toml"
    profile.write_text(
        'basis = "test"\nbase = "h100"\n[parameters]\n"software.rl_update_overhead" = "10 s"\n'
    )
    slow = {"cluster.profile": str(profile)}
    small, large = (
        predict_phases(model | slow).update_s - predict_phases(model).update_s
        for model in ({"model.name": "qwen2.5-0.5b"}, {})
    )
    assert small / large == pytest.approx(0.494 / 8.03, rel=1e-3)  # parameters, to three digits
