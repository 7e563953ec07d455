"""`scale` and `compare` of several plans, and the figure with their ranges and limits."""

import json
from pathlib import Path

import pytest

import rehearsal as rh
from rehearsal import PlanError
from tests.paths import ROOT
from tests.samples.offers import KEEP, list_offers, make_offer, save_offers

NAMES = ["Cheap", "Middle", "Fast"]
TOO_LARGE = {"model": {"name": "llama3-70b", "sequence_length": 2048}}


@pytest.fixture
def files(tmp_path, monkeypatch):
    save_offers(tmp_path)
    monkeypatch.chdir(tmp_path)
    return ["a.toml", "b.toml", "c.toml"]


def get_best(result):
    best = next(finding for finding in result.findings if finding.kind == "best")
    return result.rows[best.rows[0]]["plan"]


def find_deadline():
    """Return days that the cheapest offer misses, and the others meet."""
    return 0.9 * rh.simulate(make_offer("Cheap")).duration_s / 86400


def test_each_row_is_the_prediction_of_its_plan():
    offers = list_offers()
    for result in (rh.scale(offers), rh.compare(offers)):
        assert [row["plan"] for row in result.rows] == NAMES
        for row, alone in zip(result.rows, map(rh.simulate, offers), strict=True):
            for key in ("step_time_s", "memory_peak_bytes", "duration_s", "cost_usd"):
                assert row[key] == pytest.approx(getattr(alone, key))


def test_the_cheapest_plan_wins_unless_time_is_all_that_differs_or_is_asked_for():
    assert get_best(rh.scale(list_offers())) == "Cheap"
    assert get_best(rh.scale(list_offers(), show="duration")) == "Fast"
    assert get_best(rh.scale(list_offers(run=None))) == "Fast"
    assert "duration by plan" in rh.scale(list_offers(price=2)).text()


def test_the_best_plan_meets_the_limits():
    study = rh.scale(list_offers(), within={"days": find_deadline()})
    assert [row["meets_limits"] for row in study.rows] == [False, True, True]
    assert get_best(study) == "Middle"
    assert "over duration" in study.text()
    rivals = next(finding.rows for finding in study.findings if finding.kind == "runner-up")
    assert rivals == (1, 2)


def test_a_plan_that_does_not_fit_meets_no_limit():
    offers = [make_offer("Cheap", **TOO_LARGE), make_offer("Fast")]
    study = rh.scale(offers, within={"cost": 1e9})
    assert [row["meets_limits"] for row in study.rows] == [False, True]
    assert get_best(study) == get_best(rh.compare(offers)) == "Fast"


def test_only_several_plans_need_no_swept_key(simulate, files):
    assert simulate("scale", *files)[1] == rh.scale(files).text() + "\n"
    code, _, errors = simulate("scale", files[0])
    assert (code, "--over" in errors) == (2, True)
    for source in (files[0], files[:1]):
        with pytest.raises(PlanError, match="has no key to sweep"):
            rh.scale(source)


def test_collectives_need_no_swept_key_either():
    plan = rh.load_example("all-reduce-8-a100")
    result = rh.scale([plan, plan.replace(title="large", size="2 GiB")])
    assert result.rows[1]["plan"] == "large"
    assert "large" in result.text()


@pytest.mark.parametrize("call", [rh.scale, rh.compare, lambda plans: rh.compare(*plans)])
def test_other_jobs_are_said_first(call):
    assert (
        call([make_offer("Cheap"), make_offer("Fast", tokens=2e11)]).findings[0].kind == "caution"
    )
    assert call([make_offer("Cheap"), make_offer("Fast")]).findings[0].kind != "caution"


def test_each_plan_is_compared_with_the_first():
    first, *others = list_offers()
    study = rh.compare([first, *others], engine="analytical")
    assert (study.rows[0]["speedup"], study.rows[0]["largest_effect"]) == (1, None)
    for row, other in zip(study.rows[1:], others, strict=True):
        pair = rh.compare(first, other, "analytical")
        assert study.comparisons[row["plan"]].rows == pair.rows
        assert row["speedup"] == pair.to_json()["speedup"]
        assert row["largest_effect"] == max(pair.rows, key=lambda key: abs(key["cost_usd"]))["keys"]
    assert "device 'a100' -> 'b200'" in study.text(explain=True)


def test_the_command_compares_three_files_in_every_format(simulate, files):
    study = rh.compare(files, overrides={"title": None})
    outputs = ["--csv", "t.csv", "--plot", "p.svg", "--plot-timeline", "w.svg"]
    assert simulate("compare", *files, "--set", "title=", *outputs)[1] == study.text() + "\n"
    assert Path("t.csv").read_text("utf-8") == study.to_csv()
    assert all(">c" in Path(name).read_text("utf-8") for name in ("p.svg", "w.svg"))
    printed = json.loads(simulate("compare", *files, "--set", "title=", "--json")[1])
    assert printed == json.loads(json.dumps(study.to_json()))
    assert list(study.to_pandas()["plan"]) == ["a", "b", "c"]


def test_misplaced_plans_and_traces_are_errors(simulate, files):
    for arguments in (files, list_offers(), [files, "a.toml"], [files[:1]]):
        with pytest.raises(PlanError, match="list"):
            rh.compare(*arguments)
    code, _, errors = simulate("compare", *files[:2], str(ROOT / "plans"))
    assert (code, "one plan" in errors) == (2, True)


def find_limit_line(axes):
    (line,) = (line for line in axes.lines if line.get_linestyle() == "--")
    return line.get_xdata()[0]


@pytest.mark.parametrize("ask", [rh.scale, lambda *a, **k: rh.search(*a, "cost", keep=KEEP, **k)])
def test_the_figure_has_names_ranges_and_near_and_far_limits(ask):
    days = find_deadline()
    result = ask(list_offers(), within={"days": days, "cost": 2e6})
    duration, cost = result.plot().axes
    labels = [label.get_text().split("\n") for label in duration.get_yticklabels()]
    remarks = {name: "".join(remark) for name, *remark in labels}
    assert remarks.pop("Cheap").startswith("(over ")
    assert remarks == {"Middle": "(best)", "Fast": ""}
    assert [bool(bar.get_hatch()) for bar in cost.patches] == [n == "Cheap" for n, *_ in labels]
    drawn = {tuple(line.get_xdata()) for line in cost.lines}
    for row in result.rows:
        assert {(row["cost_low_usd"], row["cost_high_usd"]), (row["cost_budget_usd"],)} <= drawn
    assert find_limit_line(duration) == pytest.approx(days * 86400)
    # The cost limit is thousands of times a bar, which still has room.
    assert max(row["cost_high_usd"] for row in result.rows) < find_limit_line(cost)
    assert max(bar.get_width() for bar in cost.patches) > cost.get_xlim()[1] / 4
    assert "limit: $2,000,000 (not to scale)" in [text.get_text() for text in cost.texts]


def test_the_figure_names_an_offer_without_a_layout_and_draws_any_limit():
    offers = [make_offer("Cheap", **TOO_LARGE), make_offer("Fast")]
    figure = rh.search(offers, within={"step": 0.1, "days_budget": 2}, keep=KEEP).plot()
    assert "Cheap\n(no layout)" in [label.get_text() for label in figure.axes[0].get_yticklabels()]
    assert [axes.get_title("left") for axes in figure.axes] == ["duration", "cost", "step time"]
    assert find_limit_line(figure.axes[0]) == 2 * 86400
    assert find_limit_line(figure.axes[2]) == 0.1


def test_a_cut_bar_still_crosses_the_limit_that_it_exceeds():
    offers = [*list_offers()[1:], make_offer("Cheap", price=1000)]
    _, cost = rh.scale(offers, within={"cost": 20000}).plot().axes
    *allowed, excluded = (bar.get_width() for bar in cost.patches)
    assert max(allowed) < find_limit_line(cost) < excluded < 20000


def test_the_reason_gives_the_speed_and_the_price_of_a_gpu():
    study = rh.scale(list_offers())
    (reason,) = (finding for finding in study.findings if finding.kind == "reason")
    assert (reason.figures["best_price_usd"], reason.figures["rival_price_usd"]) == (0.5, 2)
    rate = study.rows[0]["tokens_per_s"] / study.rows[0]["devices"]
    assert reason.figures["best_throughput_per_gpu"] == pytest.approx(rate)
