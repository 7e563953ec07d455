"""The search for the best split: nothing better is left, and it says what it did."""

import json
from itertools import product

import pytest

from rehearsal import Plan, search
from rehearsal.simulator.analyses.search import search_machines
from rehearsal.simulator.analyses.search.pricing import _others
from rehearsal.simulator.analyses.search.request import make_request
from rehearsal.simulator.analyses.search.split import KEYS, split_of
from rehearsal.simulator.api import simulate as predict
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.tables.index import plan_keys
from tests.laws.small_plans import plan
from tests.laws.spread_plans import EXPERTS, spread

SMALL = {
    "layers": 8,
    "hidden": 2048,
    "heads": 16,
    "length": 512,
    "vocabulary": 4096,
    "microbatches": 4,
}


def small(**choices):
    """Eight devices, all of them replicas."""
    return plan(data=8, per_node=8, **SMALL, **choices)


@pytest.fixture(scope="module")
def found():
    return search(small())


def test_no_plan_of_the_whole_space_is_faster(found):
    best = found.ranked[0].measures.step_time_s
    degrees = [d for d in product([1, 2, 4, 8], repeat=3) if d[0] * d[1] * d[2] == 8]
    for (tensor, pipeline, data), micro in product(degrees, [1, 4]):
        changes = {"tensor": tensor, "pipeline": pipeline, "data": data}
        tables = {f"parallelism.{key}": value for key, value in changes.items()}
        try:
            other = small().replace({**tables, "batch.micro": micro})
        except PlanError:
            continue  # micro-batches that do not divide the batch
        assert predict(other, engine="analytical").step_time_s >= best * (1 - 1e-9)


def test_the_best_plan_runs_as_it_is_written(found, tmp_path):
    path = tmp_path / "best.toml"
    path.write_text(found.best.dump(), encoding="utf-8")
    again = predict(Plan.load(path))
    assert again.step_time_s == found.ranked[0].measures.step_time_s


def test_the_table_has_the_own_plan_and_fits_a_terminal(found):
    text = found.text()
    assert max(map(len, text.splitlines())) <= 80
    assert sum("yours" in line for line in text.splitlines()) == 1
    assert [row["is_own"] for row in found.rows].count(True) == 1
    times = [row["step_time_s"] for row in found.rows if row["rank"]]
    assert times == sorted(times)


def test_notebooks_show_a_table_and_a_picture(found):
    assert found._repr_html_().count("<tr>") == 1 + len(found.points)
    assert found.plot().axes


def test_the_front_has_what_nothing_else_beats(found):
    front = [point.measures for point in found.front]
    assert front[0] is found.ranked[0].measures
    for one in front:
        for other in (point.measures for point in found.ranked):
            is_faster = other.step_time_s < one.step_time_s
            assert not (is_faster and other.memory_peak_bytes < one.memory_peak_bytes)


def test_plans_whose_like_was_never_measured_are_marked(found):
    own = small().replace(
        {"parallelism.pipeline": 2, "parallelism.data": 4, KEYS["schedule"]: "zb-h1"}
    )
    kept = [KEYS[name] for name in ("schedule", "tensor", "pipeline", "micro")]
    unusual = search(own, keep=kept)
    for one, is_measured in ((found, True), (unusual, False)):
        plans = one.to_json()["plans"]
        assert {each["is_measured"] for each in plans} == {is_measured}
        assert ("? No published measurement" in one.text()) != is_measured
        marks = one._repr_html_().count("?</t")
        assert marks == (0 if is_measured else len(plans))


def test_the_first_change_is_the_own_plan_with_one_choice_of_the_best():
    own = small(recompute="full")
    kept = ["batch.micro", *(KEYS[name] for name in ("tensor", "pipeline", "zero"))]
    found = search(own, keep=kept)
    change = found.first_change
    assert change.settings == {KEYS["recompute"]: "none"}
    alone = predict(own.replace(change.settings))
    assert change.measures.step_time_s == alone.step_time_s
    assert "First change to try: recompute = none" in found.text()


def test_a_choice_that_needs_larger_micro_batches_is_named_with_them():
    """Eight replicas have micro-batches of four samples at most, four of eight."""
    found = search(small(), keep=[KEYS[name] for name in ("zero", "recompute")])
    change = found.first_change
    assert KEYS["micro"] in change.settings
    assert len(change.settings) == 2
    own, best = (p.measures.step_time_s for p in (found.own, found.ranked[0]))
    assert own - change.measures.step_time_s > (own - best) / 2


def test_stages_of_equal_time_and_whole_tokens_are_tried():
    request = make_request(small(), "time", None, ["parallelism.zero"], 0.0)
    split = split_of(small())._replace(tensor=2, pipeline=2, data=2, sequence=True)
    others = list(_others(request, split))
    assert split._replace(sequence=False) in others
    assert split._replace(balance="time") in others
    assert {other.zero for other in others} == {0}


@pytest.mark.parametrize(
    ("per_node", "keep", "is_tried"),
    [(4, [], True), (8, [], False), (4, ["parallelism.order"], False)],
)
def test_neighbouring_stages_are_tried_where_that_matters(per_node, keep, is_tried):
    own = plan(pipeline=2, data=4, per_node=per_node, **SMALL)
    request, split = make_request(own, "time", None, keep, 0.0), split_of(own)
    orders = {other.order for other in _others(request, split)} - {split.order}
    assert bool(orders) == is_tried


def test_what_is_kept_stays_and_the_rest_is_left_out():
    own = small(recompute="full")
    found = search(own, keep=["parallelism.recompute", "parallelism.data"])
    settings = [point.settings for point in found.ranked]
    assert {each[KEYS["recompute"]] for each in settings} == {"full"}
    assert {each[KEYS["data"]] for each in settings} == {8}


def test_experts_and_tokens_are_divided_too():
    found = search(spread(experts=EXPERTS, data=4))
    assert len({point.settings[KEYS["expert"]] for point in found.ranked}) > 1


def test_fewest_devices_come_first():
    found = search(small(), "devices", nodes=[2, 1])
    assert {point.measures.devices for point in found.ranked} == {8}
    assert found.left_out["numbers of nodes are more than needed"] == 1


def test_where_nothing_fits_it_says_what_would_help():
    large = small(device="v100-sxm2-16gb").replace(
        {"model.layers": 16, "model.hidden": 4096}
    )
    kept = ["parallelism.zero", "parallelism.tensor", "parallelism.pipeline"]
    found = search(large, keep=kept)
    assert found.ranked == ()
    assert found.best is None
    assert "parallelism.tensor" in " ".join(found.relaxations)
    assert "No split fits" in found.text()


@pytest.mark.parametrize(
    ("request_", "said"),
    [
        ({"keep": ["parallelism.tensr"]}, "did you mean"),
        ({"keep": ["model.name"]}, "stays as it is in every search"),
        ({"nodes": []}, "takes numbers of nodes"),
        ({"margin": 2}, "is a part of memory"),
        ({"objective": "fame"}, "allowed: time, throughput, devices"),
    ],
)
def test_a_request_that_means_nothing_is_refused(request_, said):
    with pytest.raises(PlanError, match=said):
        search(small(), **request_)


def test_choices_are_plan_keys():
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
    assert simulate("check", str(best))[0] == 0


def test_machines_are_compared_by_their_best_splits():
    kept = ["parallelism.pipeline", "parallelism.tensor", "batch.micro"]
    devices = ["a100-sxm4-80gb", "h100-sxm5-80gb", "v100-sxm2-16gb"]
    over = {"cluster.device": devices}
    own = small(precision="bf16").replace({"cluster.fabric": None})
    found = search_machines(own, over, keep=kept)
    assert found.best.cluster.device == "h100-sxm5-80gb"
    assert [row["cluster.device"] for row in found.rows] == devices[:2]
    alone = search(own, keep=kept).ranked[0].measures
    assert found.machines[0].best == alone
    text = " ".join(found.text().split())
    assert "faster than device = a100-sxm4-80gb, each with its best split" in text
    assert "v100-sxm2-16gb does not offer bf16" in text


def test_numbers_of_nodes_are_checked(simulate):
    code, _, err = simulate("search", "plans/llama3-8b-8gpu.toml", "--nodes", "4,x")
    assert code == 2
    assert "write 4,8,16" in err


def test_a_plan_on_one_gpu_is_searched():
    given = Plan.from_mapping(
        {
            "model": {"name": "gpt2"},
            "batch": {"global": 4, "micro": 1},
            "cluster": {"device": "a100-sxm4-80gb"},
        }
    )
    best = search(given, fresh=True).best
    assert best.world_size == 1
    assert predict(best).step_time_s < predict(given).step_time_s
