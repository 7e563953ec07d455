"""Search: it finds the best layout, stays within the library and explains itself."""

import json

import pytest

from benchmarks import search_quality
from rehearsal import Plan, export_plan, search
from rehearsal.calibration.score_files.files import read_score_files
from rehearsal.calibration.scoring.score import row_plan
from rehearsal.simulator.analyses.search import optimizer, search_machines, searching
from rehearsal.simulator.analyses.search.job import Job
from rehearsal.simulator.analyses.search.layout import KEYS, Layout
from rehearsal.simulator.api import simulate as predict
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.libraries import unsupported
from rehearsal.simulator.planning.tables.index import plan_keys
from tests.laws.small_plans import plan

SMALL = {
    "layers": 8,
    "hidden": 2048,
    "heads": 16,
    "length": 512,
    "vocabulary": 4096,
    "microbatches": 4,
}


SHEET = """name = "card"
memory = "{} B"
memory_bandwidth = "2 TB/s"
fabric = "nvlink-4"
[peak]
bf16 = "300 TFLOP/s"
"""


def small(**choices):
    """Eight GPUs, all data-parallel."""
    return plan(data=8, per_node=8, **SMALL, **choices)


def keys(*names):
    return [KEYS[name] for name in names]


def job(model, samples, nodes=1, library=None, **tables):
    cluster = {"device": "a100-sxm4-80gb", "nodes": nodes, "devices_per_node": 4}
    return Plan.from_mapping(
        {
            "model": model,
            "batch": {"global": samples, "micro": 1},
            "training": {"library": library} if library else {},
            "cluster": cluster | tables.pop("cluster", {}),
            **tables,
        }
    )


def best_time(found):
    return found.ranked[0].measures.step_time_s


@pytest.fixture(scope="module")
def found():
    return search(small())


def test_no_random_layout_and_no_single_change_is_faster():
    score = search_quality.score(seed=2, count=12)
    assert score.num_sampled == 12
    assert score.winner <= 1.01 * min(score.sampled, score.changed)


def test_the_best_plan_predicts_the_same_when_dumped(found, tmp_path):
    path = tmp_path / "best.toml"
    path.write_text(found.best.dump(), encoding="utf-8")
    assert predict(Plan.load(path)).step_time_s == best_time(found)


def test_the_table_fits_a_terminal_and_always_shows_memory_and_schedule(found):
    lines = found.text().splitlines()
    assert max(map(len, lines)) <= 80
    assert {"GiB", "schedule", "recompute"} <= set(lines[2].split())
    assert sum("yours" in line for line in lines) == 1
    assert [row["is_own"] for row in found.rows].count(True) == 1
    times = [row["step_time_s"] for row in found.rows if row["rank"]]
    assert times == sorted(times)


def test_three_layouts_with_different_degrees_are_offered(found):
    assert found.to_try[0] is found.ranked[0]
    assert len({Layout.of(point).family for point in found.to_try}) == 3
    assert sum(each["is_to_try"] for each in found.to_json()["plans"]) == 3


def test_notebooks_show_a_table_and_a_plot_with_short_labels(found):
    assert found._repr_html_().count("<tr>") == 1 + len(found.points)
    labels = [label.get_text() for label in found.plot().axes[0].get_yticklabels()]
    assert len(labels) == len(found.points)
    assert max(len(line) for label in labels for line in label.splitlines()) <= 48


def test_the_front_is_pareto_optimal(found):
    front = [point.measures for point in found.front]
    assert front[0] is found.ranked[0].measures
    for one in front:
        for other in (point.measures for point in found.ranked):
            is_faster = other.step_time_s < one.step_time_s
            assert not (is_faster and other.memory_peak_bytes < one.memory_peak_bytes)


def test_layouts_without_a_published_run_are_marked():
    own = small().replace(pipeline=2, data=4, schedule="zb-h1")
    unusual = search(own, keep=keys("schedule", "tensor", "pipeline", "micro"))
    assert not any(each["is_measured"] for each in unusual.to_json()["plans"])
    assert "? Not validated" in unusual.text()


def test_the_first_change_is_one_setting_of_the_best_layout():
    own = small(recompute="full")
    found = search(own, keep=keys("micro", "tensor", "pipeline", "zero"))
    change = found.first_change
    assert change.settings == {KEYS["recompute"]: "none"}
    alone = predict(own.replace(change.settings))
    assert change.measures.step_time_s == alone.step_time_s
    assert "First change to try: recompute = none" in found.text()


def test_kept_keys_keep_their_values():
    found = search(small(recompute="full"), keep=keys("recompute", "data"))
    layouts = [Layout.of(point) for point in found.ranked]
    assert {(each.recompute, each.data) for each in layouts} == {("full", 8)}


def test_layers_that_do_not_divide_evenly_are_pipelined():
    slow = {"network": {"link": "ethernet-10"}}
    own = job({"name": "llama2-7b", "layers": 7}, 32, 2, "megatron-lm", cluster=slow)
    found = search(own, keep=keys("context", "recompute"))
    by_hand = own.replace(tensor=2, pipeline=2, sequence=True, balance="time")
    assert best_time(found) <= predict(by_hand).step_time_s
    sizes = found.to_json()["plans"][0]["layers_per_stage"]
    assert len(sizes) == found.best.parallelism.num_stages > 1
    assert sum(sizes) == 7
    assert "layers per stage" in found.text()


def test_experts_with_unequal_blocks_are_combined_with_a_pipeline():
    slow = {"network": {"link": "ethernet-10"}}
    model = {"name": "deepseek-v2-lite", "layers": 5}
    own = job(model, 32, 2, "megatron-lm", cluster=slow)
    found = search(own, keep=keys("tensor", "context", "recompute", "micro"))
    by_hand = own.replace(pipeline=2, expert=4, balance="time")
    assert best_time(found) <= predict(by_hand).step_time_s
    assert any(Layout.of(p).pipeline > 1 < Layout.of(p).expert for p in found.ranked)


def test_the_search_stays_within_the_library_unless_told_otherwise():
    slow = {"network": {"link": "ethernet-10"}}
    own = job({"name": "llama2-7b", "layers": 4}, 16, 2, "hf-fsdp", cluster=slow)
    kept = keys("tensor", "context", "recompute", "micro", "schedule")
    within, free = search(own, keep=kept), search(own, keep=kept, any_library=True)
    assert not any(unsupported(point.plan) for point in within.ranked)
    assert unsupported(free.best)
    assert best_time(free) < best_time(within)


def test_the_winner_is_never_close_to_oom(tmp_path):
    sheet = tmp_path / "card.toml"

    def on_card(memory):
        sheet.write_text(SHEET.format(round(memory)))
        card = {"device": str(sheet), "devices_per_node": 1}
        return job({"name": "gpt2"}, 8, cluster=card)

    largest = predict(on_card(1e11).replace(micro=8)).memory_peak_bytes
    found = search(on_card(largest / 0.93), keep=keys("recompute"))
    assert predict(found.best).fits == "yes"
    (risky,) = found.risky
    assert predict(risky.plan).fits == "close"
    assert risky.measures.step_time_s < best_time(found)
    assert "Faster, but close to OOM" in found.text()


def test_a_job_needs_no_valid_layout(tmp_path):
    path = tmp_path / "job.toml"
    path.write_text(
        '[model]\nname = "llama3-8b"\nlayers = 2\n[batch]\nglobal = 1\n'
        '[cluster]\ndevice = "h100"\ndevices_per_node = 2\n'
    )
    with pytest.raises(PlanError):
        Plan.load(path)
    found = search(path, keep=keys("recompute", "pipeline"))
    assert (found.best.parallelism.data, found.best.batch.global_) == (1, 1)
    assert found.own.status == "invalid"
    assert "Your layout cannot run: batch.global" in found.text()
    path.write_text(path.read_text().replace("llama3-8b", "llama9"))
    with pytest.raises(PlanError, match="llama9"):
        search(path)


def test_a_search_that_runs_out_of_time_says_so_first():
    found = search(small(), budget=1e-6)
    assert found.best
    assert found.text().startswith("Incomplete search: the time budget ran out")
    assert not found.to_json()["is_complete"]


def test_a_search_that_reaches_the_work_limit_says_so_first(monkeypatch):
    monkeypatch.setattr(searching, "MAX_WORK", optimizer.MAX_WORK / 10_000)
    assert search(small()).text().startswith("Incomplete search: work limit")


def test_a_cluster_with_a_slow_node_is_searched():
    slow = {"stragglers": [{"share": 0.5, "slowdown": 1.5}]}
    own = job({"name": "gpt2"}, 32, 2, cluster=slow)
    found = search(own, keep=keys("tensor", "pipeline", "recompute", "zero"))
    assert best_time(found) == predict(found.best).step_time_s
    assert best_time(found) < predict(own).step_time_s


def test_a_relaxed_scheme_is_searched_inside_its_workers():
    scheme = {"scheme": "diloco", "workers": 2}
    own = job({"name": "gpt2"}, 32, 2, synchronization=scheme)
    found = search(own, keep=keys("pipeline", "recompute", "zero"))
    assert {point.plan.synchronization.workers for point in found.ranked} == {2}
    assert {Layout.of(point).tensor for point in found.ranked} <= {1, 2, 4}
    assert best_time(found) < predict(own).step_time_s


def test_fewest_devices_come_first():
    kept = keys("tensor", "pipeline", "recompute")
    found = search(small(), "devices", nodes=[2, 1], keep=kept)
    assert {point.measures.devices for point in found.ranked} == {8}
    assert found.left_out["node counts larger than needed"] == 1


def test_if_nothing_fits_it_says_what_would_help():
    large = small(device="v100-sxm2-16gb").replace({"model.layers": 16, "model.hidden": 4096})
    found = search(large, keep=keys("zero", "tensor", "pipeline"))
    assert found.ranked == ()
    assert found.best is None
    assert "parallelism.tensor" in " ".join(found.relaxations)
    assert "No layout fits" in found.text()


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
def test_invalid_arguments_are_refused(arguments, message):
    with pytest.raises(PlanError, match=message):
        search(small(), **arguments)


def test_every_field_of_a_layout_is_a_plan_key():
    assert tuple(KEYS) == Layout._fields
    assert set(KEYS.values()) <= set(plan_keys())


def test_the_command_writes_what_it_finds(simulate, tmp_path):
    plan_file, best, table = (tmp_path / n for n in ("a.toml", "b.toml", "c.csv"))
    plan_file.write_text(small().dump(), encoding="utf-8")
    keep = ("--keep", "parallelism.tensor", "--keep", "parallelism.pipeline")
    outputs = ("--write", str(best), "--csv", str(table), "--json")
    code, out, _ = simulate("search", str(plan_file), *keep, *outputs)
    assert code == 0
    answer = json.loads(out)
    assert answer["plans"][0]["rank"] == 1
    assert answer["kept"] == ["parallelism.pipeline", "parallelism.tensor"]
    assert len(table.read_text().splitlines()) == 1 + len(answer["plans"])
    assert predict(best).step_time_s == answer["plans"][0]["step_time_s"]


def test_machines_are_compared_by_their_best_layouts():
    kept = keys("pipeline", "tensor", "micro", "recompute")
    devices = ["a100-sxm4-80gb", "h100-sxm5-80gb", "v100-sxm2-16gb"]
    own = small(precision="bf16").replace({"cluster.fabric": None})
    found = search_machines(own, {"cluster.device": devices}, keep=kept)
    assert found.best.cluster.device == "h100-sxm5-80gb"
    assert [row["cluster.device"] for row in found.rows] == devices[:2]
    assert found.machines[0].best == search(own, keep=kept).ranked[0].measures
    text = " ".join(found.text().split())
    assert "faster than device = a100-sxm4-80gb, each with its best layout" in text
    assert "bf16" in found.machines[2].reason


def test_node_counts_are_checked(simulate):
    code, _, err = simulate("search", "plans/llama3-8b-8gpu.toml", "--nodes", "4,x")
    assert code == 2
    assert "write 4,8,16" in err


def test_a_plan_on_one_gpu_is_searched():
    given = job({"name": "gpt2"}, 4, cluster={"devices_per_node": 1})
    best = search(given, fresh=True).best
    assert best.world_size == 1
    assert predict(best).step_time_s < predict(given).step_time_s


def test_a_micro_batch_size_beyond_those_that_need_a_pipeline_is_found():
    # 39 samples per GPU: the divisors of the batch between 13 and 39 need a pipeline.
    path = search_quality.PUBLISHED / "mlperf-resnet50-first.toml"
    (file,) = read_score_files([path])
    plans = (row_plan(file, row) for row in file.rows)
    published = max(plans, key=lambda each: each.world_size)
    assert published.batch.micro == 39
    best = search(Job(published, "withheld")).best
    assert predict(best).step_time_s <= predict(published).step_time_s


def best_and_exported(plan, kept):
    """The best plan, which must beat all that keep a key, and its launch file."""
    found, without = search(plan), search(plan, keep=keys(*kept))
    times = [each.ranked[0].measures.step_time_s for each in (found, without)]
    assert times[0] < times[1]
    return found.best.parallelism, export_plan(found.best)


def test_deepspeed_gets_ulysses_for_long_sequences():
    model = {"name": "llama3-8b", "sequence_length": 65536}
    cluster = {"device": "h100", "devices_per_node": 8}
    plan = job(model, 16, 2, "deepspeed", cluster=cluster, batch={"global": 16})
    mesh, text = best_and_exported(plan, ["context_method"])
    assert (mesh.context_method, mesh.context > 1) == ("ulysses", True)
    assert "sequence_parallel_size" in text


def test_megatron_gets_overlapped_all_to_alls():
    model = {"name": "qwen3-30b-a3b", "sequence_length": 4096, "layers": 8}
    mesh = {"expert": 8}
    plan = job(model, 64, 2, "megatron-lm", parallelism=mesh)
    best = search(plan, keep=keys("expert", "pipeline", "tensor", "context")).best
    assert best.parallelism.overlap_passes
    assert "--overlap-moe-expert-parallel-comm" in export_plan(best)


def test_megatron_recomputes_modules_where_that_avoids_full_recomputation():
    model = {"name": "llama3-8b", "sequence_length": 6144}
    plan = job(model, 16, 4, "megatron-lm", parallelism={"zero": 1})
    kept = keys("pipeline", "tensor", "context", "zero")
    best = search(plan, keep=kept).best
    assert best.parallelism.recompute_modules
    assert "--recompute-modules" in export_plan(best)
