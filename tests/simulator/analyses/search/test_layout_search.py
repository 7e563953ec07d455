"""Layout search: optimality, library restrictions and explanations."""

import json

import pytest

from benchmarks.shortcuts import search_quality
from rehearsal import Plan, export_plan, search
from rehearsal.calibration.score_files.parser import read_score_files
from rehearsal.calibration.scoring.score import build_row_plan
from rehearsal.simulator.analyses.search import layout_optimizer, layout_search
from rehearsal.simulator.analyses.search.parallel_layout import LAYOUT_KEYS, Layout
from rehearsal.simulator.analyses.search.search_input import SearchInput
from rehearsal.simulator.api import simulate as predict
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.planning.libraries.plan_defaults import check_library_support
from rehearsal.simulator.planning.sections.section_registry import plan_keys
from tests.oracles.search_claims import Report
from tests.samples.small_plans import make_small_plan
from tests.simulator.output.label_overlap import find_overlaps
from tests.simulator.reports import unwrap

SMALL_MODEL = {
    "layers": 8,
    "hidden": 2048,
    "heads": 16,
    "length": 512,
    "vocabulary": 4096,
    "microbatches": 4,
}


DEVICE_TEMPLATE = """name = "card"
memory = "{} B"
memory_bandwidth = "2 TB/s"
fabric = "nvlink-4"
[peak]
bf16 = "300 TFLOP/s"
"""


def small_plan(**options):
    """Return a plan with eight GPUs, all data-parallel."""
    return make_small_plan(data=8, per_node=8, **SMALL_MODEL, **options)


def layout_keys(*names):
    return [LAYOUT_KEYS[name] for name in names]


def make_plan(model, global_batch_size, nodes=1, library=None, **sections):
    cluster = {"device": "a100-sxm4-80gb", "nodes": nodes, "gpus_per_node": 4}
    return Plan.from_mapping(
        {
            "model": model,
            "batch": {"global": global_batch_size, "micro": 1},
            "training": {"library": library} if library else {},
            "cluster": cluster | sections.pop("cluster", {}),
            **sections,
        }
    )


def best_time(result):
    return result.ranked[0].measures.step_time_s


@pytest.fixture(scope="module")
def search_result():
    return search(small_plan())


def test_search_result_is_within_1_percent_of_random_and_neighbouring_layouts():
    score = search_quality.score_search(seed=2, num_layouts=12)
    assert score.num_sampled == 12
    assert score.search_time <= 1.01 * min(score.best_random_time, score.best_neighbor_time)


def test_best_plan_has_the_same_step_time_after_dump_and_reload(search_result, tmp_path):
    path = tmp_path / "best.toml"
    path.write_text(search_result.best.dump(), encoding="utf-8")
    assert predict(Plan.load(path)).step_time_s == best_time(search_result)


def test_the_table_fits_a_terminal_and_always_shows_memory_and_schedule(search_result):
    lines = search_result.text().splitlines()
    assert max(map(len, lines)) <= 100
    assert lines[2].startswith("  best         the fastest is ")
    assert sum("  memory" in line for line in lines) == 1
    assert sum(line.startswith("yours ") for line in lines) == 1
    assert [row["is_own"] for row in search_result.rows].count(True) == 1
    times = [row["step_time_s"] for row in search_result.rows if row["rank"]]
    assert times == sorted(times)


def test_search_offers_three_layouts_with_different_parallel_sizes_or_fsdp_use(search_result):
    assert search_result.to_try[0] is search_result.ranked[0]
    assert len({Layout.from_point(point).family for point in search_result.to_try}) == 3
    assert sum(entry["is_to_try"] for entry in search_result.to_json()["plans"]) == 3


def test_notebooks_show_a_table_and_a_plot_with_short_labels(search_result):
    figure = search_result.plot()
    labels = [label.get_text() for label in figure.axes[0].get_yticklabels()]
    assert search_result._repr_html_().count("<tr>") == 1 + len(labels)
    assert len(labels) == len(Report(search_result.text()).rows)
    assert find_overlaps(figure) == []
    assert max(len(line) for label in labels for line in label.splitlines()) <= 48


def test_no_ranked_layout_beats_the_pareto_front_in_both_time_and_memory(search_result):
    front = [point.measures for point in search_result.front]
    assert front[0] is search_result.ranked[0].measures
    for optimal in front:
        for other in (point.measures for point in search_result.ranked):
            is_faster = other.step_time_s < optimal.step_time_s
            assert not (is_faster and other.memory_peak_bytes < optimal.memory_peak_bytes)


def test_layouts_unlike_any_published_run_are_marked_not_validated():
    user_plan = small_plan().replace(pipeline=2, data=4, schedule="zb-h1")
    result = search(user_plan, keep=layout_keys("schedule", "tensor", "pipeline", "micro"))
    assert not any(entry["is_measured"] for entry in result.to_json()["plans"])
    assert "validated = False" in unwrap(result.text(explain=True))


def test_the_reason_names_what_the_winner_saves_against_the_users_layout():
    user_plan = small_plan(recompute="full")
    result = search(user_plan, keep=layout_keys("micro", "tensor", "pipeline", "zero"))
    best, *_, yours, reason = (each for each in result.findings if each.severity == "answer")
    winner, own = (predict(plan) for plan in (best.apply(), user_plan))
    assert best.overrides[LAYOUT_KEYS["recompute"]] == "none"
    assert yours.figures["ratio"] == own.step_time_s / winner.step_time_s
    assert reason.figures == {
        "compute_s": winner.breakdown.compute_s,
        "rival_compute_s": own.breakdown.compute_s,
    }
    assert result.to_json()["findings"] == result.findings.to_json()


def test_a_plan_without_a_layout_has_no_row_of_its_own():
    plan = {"model": {"name": "gpt2"}, "batch": {"global": 4}, "cluster": {"device": "h100"}}
    assert "your" not in search(plan).text().lower()
    assert "\nyours " in search(plan, overrides={"recompute": "full"}).text()


def test_keys_passed_as_keep_have_the_plans_value_in_every_layout():
    result = search(small_plan(recompute="full"), keep=layout_keys("recompute", "data"))
    layouts = [Layout.from_point(point) for point in result.ranked]
    assert {(layout.recompute, layout.data) for layout in layouts} == {("full", 8)}


def test_search_finds_uneven_pipeline_stages_for_an_indivisible_layer_count():
    slow_network = {"network": {"link": "ethernet-10"}}
    user_plan = make_plan(
        {"name": "llama2-7b", "layers": 7}, 32, 2, "megatron-lm", cluster=slow_network
    )
    result = search(user_plan, keep=layout_keys("context", "recompute"))
    manual_plan = user_plan.replace(tensor=2, pipeline=2, sequence=True, balance="time")
    assert best_time(result) <= predict(manual_plan).step_time_s
    sizes = result.to_json()["plans"][0]["layers_per_stage"]
    assert len(sizes) == result.best.parallelism.num_stages > 1
    assert sum(sizes) == 7
    assert "stages x layers" in result.text(explain=True)


def test_search_combines_ep_and_pp_for_an_moe_with_unequal_blocks():
    slow_network = {"network": {"link": "ethernet-10"}}
    model = {"name": "deepseek-v2-lite", "layers": 5}
    user_plan = make_plan(model, 32, 2, "megatron-lm", cluster=slow_network)
    result = search(user_plan, keep=layout_keys("tensor", "context", "recompute", "micro"))
    manual_plan = user_plan.replace(pipeline=2, expert=4, balance="time")
    assert best_time(result) <= predict(manual_plan).step_time_s
    assert any(
        Layout.from_point(point).pipeline > 1 < Layout.from_point(point).expert
        for point in result.ranked
    )


def test_search_respects_the_library_unless_any_library_is_set():
    slow_network = {"network": {"link": "ethernet-10"}}
    user_plan = make_plan(
        {"name": "llama2-7b", "layers": 4}, 16, 2, "hf-fsdp", cluster=slow_network
    )
    pinned = layout_keys("tensor", "context", "recompute", "micro", "schedule")
    restricted, unrestricted = (
        search(user_plan, keep=pinned),
        search(user_plan, keep=pinned, any_library=True),
    )
    assert not any(check_library_support(point.plan) for point in restricted.ranked)
    assert check_library_support(unrestricted.ranked[0].plan)
    assert unrestricted.best.training.library is None  # so that the written plan can launch
    assert best_time(unrestricted) < best_time(restricted)


def test_best_layout_is_never_close_to_oom(tmp_path):
    device_file = tmp_path / "card.toml"

    def plan_with_memory(memory):
        device_file.write_text(DEVICE_TEMPLATE.format(round(memory)))
        cluster = {"device": str(device_file), "gpus_per_node": 1}
        return make_plan({"name": "gpt2"}, 8, cluster=cluster)

    largest = predict(plan_with_memory(1e11).replace(micro=8)).memory_peak_bytes
    result = search(plan_with_memory(largest / 0.93), keep=layout_keys("recompute"))
    assert predict(result.best).fits == "yes"
    (risky,) = result.risky
    assert predict(risky.plan).fits == "close"
    assert risky.measures.step_time_s < best_time(result)
    # It gains too little to be worth the risk.
    assert ["near OOM" in result.text(explain=explain) for explain in (False, True)] == [
        False,
        True,
    ]


def test_search_finds_a_layout_for_a_plan_whose_own_layout_is_invalid(tmp_path):
    path = tmp_path / "job.toml"
    path.write_text(
        '[model]\nname = "llama3-8b"\nlayers = 2\n[batch]\nglobal = 1\n'
        '[cluster]\ndevice = "h100"\ngpus_per_node = 2\n'
    )
    with pytest.raises(PlanError):
        Plan.load(path)
    result = search(path, keep=layout_keys("recompute", "pipeline"))
    assert (result.best.parallelism.data, result.best.batch.global_) == (1, 1)
    assert result.own.status == "invalid"
    assert "your layout: batch.global" in result.text(explain=True)
    assert "our layout" not in result.text()  # the plan has none
    written = search(path, keep=layout_keys("recompute", "pipeline"), overrides={"tp": 4})
    assert "your layout cannot run" in unwrap(written.text())
    path.write_text(path.read_text().replace("llama3-8b", "llama9"))
    with pytest.raises(PlanError, match="llama9"):
        search(path)


def test_the_first_step_says_how_to_finish_when_the_time_budget_runs_out():
    result = search(small_plan(), budget=1e-6)
    assert result.best
    assert "incomplete: the search ran out of time" in result.answer
    assert "next step: a larger `--budget`" in result.answer
    assert not result.to_json()["is_complete"]


def test_the_first_step_says_how_to_finish_when_the_work_limit_is_reached(monkeypatch):
    monkeypatch.setattr(layout_search, "MAX_WORK", layout_optimizer.MAX_WORK / 10_000)
    findings = [each for each in search(small_plan()).findings if each.is_relevant]
    assert "incomplete" in {each.kind for each in findings}
    assert next(each.command for each in findings if each.kind == "next step") == "--budget 600"


def test_an_interrupt_after_the_ranking_keeps_the_winner(monkeypatch, search_result):
    def interrupt(*_):
        raise KeyboardInterrupt

    monkeypatch.setattr(layout_search.RestrictionChecker, "check_all", interrupt)
    result = search(search_result.request.plan, fresh=True)
    assert result.is_interrupted
    assert best_time(result) == best_time(search_result)


def test_search_improves_the_step_time_on_a_cluster_with_stragglers():
    stragglers = {"stragglers": [{"share": 0.5, "slowdown": 1.5}]}
    user_plan = make_plan({"name": "gpt2"}, 32, 2, cluster=stragglers)
    result = search(user_plan, keep=layout_keys("tensor", "pipeline", "recompute", "zero"))
    assert best_time(result) == predict(result.best).step_time_s
    assert best_time(result) < predict(user_plan).step_time_s


def test_diloco_search_keeps_the_worker_count_and_improves_the_step_time():
    scheme = {"scheme": "diloco", "workers": 2}
    user_plan = make_plan({"name": "gpt2"}, 32, 2, synchronization=scheme)
    result = search(user_plan, keep=layout_keys("pipeline", "recompute", "zero"))
    assert {point.plan.synchronization.workers for point in result.ranked} == {2}
    assert {Layout.from_point(point).tensor for point in result.ranked} <= {1, 2, 4}
    assert best_time(result) < predict(user_plan).step_time_s


def test_devices_objective_picks_the_fewest_gpus():
    pinned = layout_keys("tensor", "pipeline", "recompute")
    result = search(small_plan(), "devices", nodes=[2, 1], keep=pinned)
    assert {point.measures.devices for point in result.ranked} == {8}
    assert result.left_out["node counts larger than needed"] == 1


def test_search_suggests_which_constraint_to_relax_if_no_layout_fits():
    large_plan = small_plan(device="v100-sxm2-16gb").replace(
        {"model.layers": 16, "model.hidden": 4096}
    )
    result = search(large_plan, keep=layout_keys("zero", "tensor", "pipeline"))
    assert result.ranked == ()
    assert result.best is None
    assert "any tensor" in " ".join(result.relaxations)
    assert "no layout fits" in result.text()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"keep": ["parallelism.tensr"]}, "did you mean"),
        ({"keep": ["model.name"]}, "never changed by a search"),
        ({"nodes": []}, "positive node counts"),
        ({"margin": 2}, "fraction of GPU memory"),
        ({"budget": 0}, "positive number of seconds"),
        ({"budget": float("nan")}, "positive number of seconds"),
        ({"objective": "fame"}, "allowed: time, throughput, devices"),
    ],
)
def test_invalid_search_arguments_raise_plan_error(arguments, message):
    with pytest.raises(PlanError, match=message):
        search(small_plan(), **arguments)


def test_every_field_of_a_layout_is_a_plan_key():
    assert Layout._fields == (*LAYOUT_KEYS, "savers")
    assert set(LAYOUT_KEYS.values()) <= set(plan_keys())


def test_search_command_writes_the_best_plan_and_a_csv(simulate, tmp_path):
    plan_file, best_file, csv_file = (tmp_path / name for name in ("a.toml", "b.toml", "c.csv"))
    plan_file.write_text(small_plan().dump(), encoding="utf-8")
    keep = ("--keep", "parallelism.tensor", "--keep", "parallelism.pipeline")
    outputs = ("--write", str(best_file), "--csv", str(csv_file), "--json")
    code, out, _ = simulate("search", str(plan_file), *keep, *outputs)
    assert code == 0
    document = json.loads(out)
    assert document["plans"][0]["rank"] == 1
    assert document["kept"] == ["parallelism.pipeline", "parallelism.tensor"]
    assert len(csv_file.read_text().splitlines()) == 1 + len(document["plans"])
    assert predict(best_file).step_time_s == document["plans"][0]["step_time_s"]


def test_hardware_search_ranks_gpu_types_by_the_step_time_of_their_best_layouts():
    pinned = layout_keys("pipeline", "tensor", "micro", "recompute")
    devices = ["a100-sxm4-80gb", "h100-sxm5-80gb", "v100-sxm2-16gb"]
    user_plan = small_plan(precision="bf16").replace({"cluster.fabric": None})
    result = search(user_plan, over={"cluster.device": devices}, keep=pinned)
    assert result.best.cluster.device == "h100-sxm5-80gb"
    assert [row["cluster.device"] for row in result.rows] == devices[:2]
    assert result.results[0].best == search(user_plan, keep=pinned).ranked[0].measures
    text = " ".join(result.text().split())
    # So small a model gains less from the H100 than predictions for two architectures may err.
    assert "so H100-SXM5-80GB is probably faster" in text
    assert "bf16" in result.results[2].error
    clear = search(user_plan, over={"cluster.device": ["l4", "h100-sxm5-80gb"]}, keep=pinned)
    assert "for L4, the step time is " in clear.answer
    assert "probably" not in clear.answer


def test_non_numeric_nodes_option_exits_with_code_2(simulate):
    code, _, err = simulate("search", "plans/llama3-8b-8gpu.toml", "--nodes", "4,x")
    assert code == 2
    assert "write 4,8,16" in err


def test_search_improves_the_step_time_of_a_single_gpu_plan():
    user_plan = make_plan({"name": "gpt2"}, 4, cluster={"gpus_per_node": 1})
    best = search(user_plan, fresh=True).best
    assert best.world_size == 1
    assert predict(best).step_time_s < predict(user_plan).step_time_s


def test_search_finds_a_micro_batch_size_beyond_a_gap_in_valid_sizes():
    # 39 samples per GPU: the divisors of the batch between 13 and 39 need a pipeline.
    path = search_quality.PUBLISHED_DIR / "mlperf-resnet50-first.toml"
    (file,) = read_score_files([path])
    plans = (build_row_plan(file, row) for row in file.rows)
    published = max(plans, key=lambda plan: plan.world_size)
    assert published.batch.micro == 39
    best = search(SearchInput(published, PlanIssue("parallelism", "withheld"))).best
    assert predict(best).step_time_s <= predict(published).step_time_s


def search_and_export(plan, pinned):
    """Return the best parallelism and its launch file; assert that fixing `pinned` is slower."""
    result, pinned_result = search(plan), search(plan, keep=layout_keys(*pinned))
    times = [outcome.ranked[0].measures.step_time_s for outcome in (result, pinned_result)]
    assert times[0] < times[1]
    return result.best.parallelism, export_plan(result.best)


def test_search_chooses_ulysses_for_long_sequences_under_deepspeed():
    model = {"name": "llama3-8b", "sequence_length": 65536}
    cluster = {"device": "h100", "gpus_per_node": 8}
    plan = make_plan(model, 16, 2, "deepspeed", cluster=cluster, batch={"global": 16})
    parallelism, text = search_and_export(plan, ["context_method"])
    assert (parallelism.context_method, parallelism.context > 1) == ("ulysses", True)
    assert "sequence_parallel_size" in text


def test_search_overlaps_moe_all_to_alls_under_megatron():
    model = {"name": "qwen3-30b-a3b", "sequence_length": 4096, "layers": 8}
    parallelism = {"expert": 8}
    plan = make_plan(model, 64, 2, "megatron-lm", parallelism=parallelism)
    best = search(plan, keep=layout_keys("expert", "pipeline", "tensor", "context")).best
    assert best.parallelism.overlap_passes
    assert "--overlap-moe-expert-parallel-comm" in export_plan(best)


def test_search_prefers_recomputing_selected_modules_to_full_recompute_under_megatron():
    model = {"name": "llama3-8b", "sequence_length": 6144}
    plan = make_plan(model, 16, 4, "megatron-lm", parallelism={"zero": 1})
    pinned = layout_keys("pipeline", "tensor", "context", "zero")
    best = search(plan, keep=pinned).best
    assert best.parallelism.recompute_modules
    assert "--recompute-modules" in export_plan(best)


def test_maxtext_layouts_that_fit_only_with_the_automatic_offload_are_found():
    model = {"name": "llama3-8b", "sequence_length": 8192}
    tables = {"batch": {"global": 128, "micro": 8}, "parallelism": {"recompute": "none"}}
    plan = make_plan(model, 128, 1, "maxtext", **tables)
    pinned = layout_keys("micro", "recompute", "tensor", "pipeline", "context")

    best = search(plan, nodes=[2], keep=pinned).ranked[0]

    expected = predict(plan.replace({"cluster.nodes": 2}))
    assert expected.plan.training.offload_activations
    assert best.plan.training.offload_activations
    assert best.measures.step_time_s <= expected.step_time_s


def test_search_reaches_a_winner_by_way_of_clearly_slower_layouts():
    cluster = {"device": "a100-sxm4-80gb", "nodes": 8, "network": {"link": "infiniband-hdr"}}
    plan = make_plan({"name": "deepseek-v2-lite"}, 32, library="deepspeed", cluster=cluster)
    winner = search(plan.replace(attention_kernel="flash-2")).best.parallelism
    assert (winner.expert, winner.recompute, winner.zero) == (1, "full", 3)


def test_skipping_layouts_with_the_same_messages_and_slower_passes_keeps_the_ranking(monkeypatch):
    cluster = {"gpus_per_node": 1, "network": {"link": "ethernet-100"}}
    plan = make_plan({"name": "gpt2"}, 64, nodes=4, cluster=cluster)
    keep = ["tensor", "pipeline", "context"]
    pruned = search(plan, keep=keep, fresh=True)
    monkeypatch.setattr(layout_optimizer, "_sibling_key", lambda layout: layout)
    complete = search(plan, keep=keep, fresh=True)

    assert pruned.num_priced < complete.num_priced
    assert [row.settings for row in pruned.ranked] == [row.settings for row in complete.ranked]


def test_neighbours_of_the_best_layout_are_not_skipped_for_the_errors_of_other_estimates():
    # On this ring, micro-batches of 2 take 1.6 times their estimate, and those of 1 do not.
    network = {"link": "ethernet-100", "topology": "ring"}
    cluster = {"device": "h100-sxm5-80gb", "gpus_per_node": 8, "network": network}
    kept = {"tensor": 2, "pipeline": 16, "context": 1, "expert": 4, "expert_tensor": 1, "zero": 1}
    kept |= {"recompute": "none", "virtual_stages": 2}
    parallelism = kept | {"schedule": "interleaved", "balance": "time", "sequence": True}
    model = {"name": "qwen3-30b-a3b"}
    plan = make_plan(model, 64, 8, "megatron-lm", cluster=cluster, parallelism=parallelism)
    result = search(plan.replace({"batch.micro": 2}), keep=list(kept))
    assert best_time(result) <= 1.001 * predict(plan).step_time_s
