"""A search of several plans: its ranking, its break-even prices and its next step."""

import csv
import json
import random
import shlex
from math import exp, log

import pytest

from rehearsal import Plan, scale, search
from rehearsal import simulate as predict
from rehearsal.simulator.analyses.learn_command import PlanOrigin
from rehearsal.simulator.analyses.offers import close_call
from rehearsal.simulator.analyses.offers.offer import Offer
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.prediction.sweeping.ratio_range import cost_error_range, error_range
from tests.simulator.reports import unwrap

DAY = 86400.0
TIE = 0.01
JOB = {
    "model": {"name": "llama3.2-1b", "sequence_length": 2048},
    "global_": 256,
    "library": "fsdp",
    "gpus_per_node": 8,
    "tokens": 2e11,
}


def make_offer(title, **keys):
    cluster = {"device": "h100", "nodes": 2, "link": "infiniband-ndr", "nics_per_node": 8}
    return Plan(title=title, **(JOB | cluster | keys))


NORTH = make_offer("North", price=2.9)
SOUTH = make_offer("South", price=2.4, link="roce-10", nics_per_node=1)
OLD = make_offer("Old", price=1.4, device="a100", link="infiniband-hdr")
RESERVED = make_offer("Reserved", price=1.9, reservation="6 d")


def find(result, kind):
    return [finding for finding in result.findings if finding.kind == kind]


def get_rows(result):
    return {row["plan"]: row for row in result.rows}


def test_three_offers_for_a_model_of_34b_parameters():
    model = {"family": "llama", "layers": 48, "hidden": 8192, "heads": 64, "kv_heads": 8}
    model |= {"feed_forward": 22016, "vocabulary": 32000, "sequence_length": 4096}
    job = {"model": model, "global_": 1024, "library": "nemo", "gpus_per_node": 8, "tokens": 1e12}
    infiniband = {"link": "infiniband-ndr", "nics_per_node": 8}
    roce = {"link": "roce-200", "nics_per_node": 4, "topology": "leaf-spine", "oversubscription": 2}
    offers = [
        Plan(title="A", device="h100", nodes=64, price=2.6, **infiniband, **job),
        Plan(title="B", device="h200", nodes=64, price=2.4, **roce, **job),
        Plan(title="C", device="b200", nodes=32, price=4.5, **infiniband, **job),
    ]

    result = search(offers, "cost", within={"days": 60, "cost": 2e6})

    costs = {name: row["cost_usd"] for name, row in get_rows(result).items()}
    assert costs == pytest.approx({"A": 298_000, "B": 319_000, "C": 257_000}, rel=TIE)
    assert [each.settings["plan"] for each in result.ranked] == ["C", "A", "B"]
    assert get_rows(result)["C"]["break_even_price_usd"] == pytest.approx(5.20, rel=TIE)
    text = unwrap(result.text())
    assert "runner-up for A, the cost is 16 % higher" in text
    assert "PP CP DP duration cost budget price break-even limits" in text


@pytest.mark.parametrize(
    "options",
    [{}, {"objective": "cost", "within": {"days": 2}, "nodes": "1..16"}],
    ids=["as offered", "fewest nodes"],
)
def test_each_row_is_the_search_of_its_plan_alone(options):
    offers = [NORTH, SOUTH, OLD]

    together = search(offers, fresh=True, **options)

    for offer, row in zip(offers, together.results, strict=True):
        alone = search(offer, fresh=True, **options)
        expected = alone.ranked[0] if alone.ranked else alone.closest
        assert row.settings == {"plan": offer.title}
        assert row.point.settings == expected.settings
        assert row.point.measures.step_time_s == expected.measures.step_time_s


def draw_offer(rng, title):
    keys = {"device": rng.choice(["h100", "a100", "b200"]), "nodes": rng.choice([1, 2])}
    price = round(exp(rng.uniform(log(0.3), log(12))), 2)
    match rng.choice(["price", "prices", "reservation", "spares", "groups"]):
        case "prices":
            keys["prices"] = {keys["device"]: price}
        case "reservation":
            keys |= {"price": price, "reservation": f"{rng.randint(2, 12)} d"}
        case "spares":
            keys |= {"price": price, "spares": 1}
        case "groups":
            groups = [{"device": keys["device"], "nodes": 1, "price": price * n} for n in (1, 2)]
            return Plan(title=title, cluster={"groups": groups}, link="infiniband-ndr", **JOB)
        case _:
            keys["price"] = price
    return make_offer(title, **keys)


@pytest.mark.parametrize("seed", range(6))
def test_break_even_price_gives_a_tie_and_just_wins(seed):
    rng = random.Random(seed)
    offers = {title: draw_offer(rng, title) for title in "ABC"}

    result = search([*offers.values()], "cost")

    rows = get_rows(result)
    assert len(result.thresholds) == len(offers)
    for threshold in result.thresholds:
        name = threshold.at["plan"]
        changed = offers[name].replace({**threshold.changes, threshold.key: threshold.setting})
        cost = search(changed, "cost").cost.money
        to_beat = min(row["cost_usd"] for other, row in rows.items() if other != name)
        assert to_beat == rows[threshold.rival["plan"]]["cost_usd"]
        assert (1 - TIE) * to_beat < cost <= to_beat * (1 + 1e-5)
        assert threshold.low <= threshold.value <= threshold.high
        assert rows[name]["break_even_price_usd"] == threshold.value


def test_break_even_price_is_that_of_the_node_count_that_is_billed_least():
    with_spare = NORTH.replace(title="Spare", spares=1)  # it doubles the bill of a single node
    options = {"nodes": "1..4", "within": {"days": 9}}

    result = search([with_spare, OLD], "cost", **options)

    rows = get_rows(result)
    at_price = search(
        with_spare.replace(price=rows["Spare"]["break_even_price_usd"]), "cost", **options
    )
    assert at_price.best.cluster.nodes == 4
    assert at_price.cost.money == pytest.approx(rows["Old"]["cost_usd"], rel=TIE)


@pytest.mark.parametrize("limit", ["cost", "cost_budget"])
def test_cost_limit_caps_the_break_even_price(limit):
    result = search([NORTH, SOUTH], "cost", within={limit: 3000})

    assert result.best is None
    for finding in find(result, "break-even"):
        at_price = predict(finding.apply())
        assert getattr(at_price, f"{limit}_usd") == pytest.approx(3000, rel=TIE)
    assert [each.kind for each in result.thresholds] == ["limit", "limit"]


def test_no_price_makes_up_for_a_missed_deadline():
    result = search([SOUTH, NORTH, OLD], "cost", within={"days": 4})

    rows = get_rows(result)
    assert {name: row["meets_limits"] for name, row in rows.items()} == {
        "South": False,
        "North": True,
        "Old": False,
    }
    assert result.thresholds == ()  # the only one left wins at any price
    text = unwrap(result.text())
    assert "no other plan qualifies; the closest, Old, takes" in text
    assert "Old misses the deadline at any price" in text
    # North takes 3.4 days, but its budget is 4.5.
    assert "at risk" in text
    assert [each.command for each in find(result, "warning")] == ["--within days_budget=4"]


def test_offer_without_a_price_gets_the_price_to_ask_for():
    unpriced = make_offer("Unpriced", device="mi250x")

    result = search([NORTH, unpriced], "cost")

    row = get_rows(result)["Unpriced"]
    assert (row["excluded"], row["cost_usd"]) == ("no price", None)
    at_price = search(unpriced.replace(price=row["break_even_price_usd"]), "cost")
    assert at_price.cost.money == pytest.approx(get_rows(result)["North"]["cost_usd"], rel=TIE)


@pytest.mark.parametrize(
    ("rival", "key", "values"),
    [
        (SOUTH, "network.bandwidth", "10..400 Gbit/s"),
        (RESERVED, "run.tokens", "1e10..1e12"),
        (RESERVED, "run.tokens", "1.27e10,0.97e12"),
    ],
)
@pytest.mark.parametrize("within", [{}, {"days": 365}], ids=["no limits", "limits"])
def test_two_plans_tie_at_the_crossing_of_a_swept_key(rival, key, values, within):
    result = search([NORTH, rival], "cost", over={key: values}, within=within)

    (crossing,) = (each for each in result.thresholds if each.kind == "crossing")
    assert (crossing.at, crossing.rival) == ({"plan": rival.title}, {"plan": "North"})
    at_value = search([NORTH, rival], "cost", overrides={key: crossing.setting})
    first, second = (row["cost_usd"] for row in at_value.rows)
    assert second <= first == pytest.approx(second, rel=TIE)


def test_errors_that_two_offers_share_cancel():
    dearer = NORTH.replace(title="Dearer", price=3.0)

    same_nodes = search([dearer, NORTH], "cost")
    other_gpus = search([OLD.replace(price=1.27), NORTH], "cost")

    (sure,) = find(same_nodes, "runner-up")
    assert sure.figures["ratio_low"] == sure.figures["ratio_high"] == pytest.approx(3.0 / 2.9)
    assert sure.text.endswith("so North is cheaper")
    assert not any("vendor" in each.text for each in find(same_nodes, "next step"))
    (unsure,) = find(other_gpus, "runner-up")
    assert unsure.figures["ratio_low"] < 1 < unsure.figures["ratio"]
    assert 0.5 < unsure.figures["chance"] < 0.65
    assert "the order is open" in unsure.text


@pytest.mark.parametrize("days", [1, 3, 4, 5, 20])
@pytest.mark.parametrize("rival", [NORTH, OLD], ids=["same GPUs", "other GPUs"])
def test_range_of_a_ratio_of_costs_with_a_reservation_equals_a_grid_search(days, rival):
    plans = [RESERVED.replace(reservation=f"{days} d"), rival]
    first, second = (each.points[0] for each in scale(plans, {"zero": [3]}).scalings)

    def list_costs(point):
        low, high = point.measures.whole_uncertainty.interval
        run = point.measures.run
        factors = [low * (high / low) ** (n / 200) for n in range(201)]
        billed = max(run.duration_s, run.reservation_s)
        return [(x, max(x * run.duration_s, run.reservation_s) / billed) for x in factors]

    times = error_range(first, second)
    ratios = [
        cost / other_cost
        for factor, cost in list_costs(first)
        for other_factor, other_cost in list_costs(second)
        if times.low / 1.002 <= factor / other_factor <= times.high * 1.002
    ]
    assert cost_error_range(first, second) == pytest.approx((min(ratios), max(ratios)), rel=0.01)


def test_reservation_is_billed_in_full_and_a_longer_run_at_the_same_price():
    plan = RESERVED.replace(zero=3)

    short, long = predict(plan), predict(plan.replace(tokens=1e12))

    assert short.duration_s < 6 * DAY < long.duration_s
    assert short.cost_usd == short.cost_budget_usd == pytest.approx(16 * 6 * 24 * 1.9)
    assert "$4,378 ($4,378 … $4,378) at $1.90 per GPU-hour, reserved for 6 d" in unwrap(
        short.text()
    )
    on_demand = predict(plan.replace(tokens=1e12, reservation=None))
    assert (long.cost_usd, long.cost_budget_usd) == pytest.approx(
        (on_demand.cost_usd, on_demand.cost_budget_usd)
    )


def test_cheapest_layout_within_a_reservation_is_the_fastest():
    plan = RESERVED.replace(reservation="60 d")

    assert search(plan, "cost").best == search(plan, "time").best
    assert search(plan, "cost", within={"cost_budget": 16 * 60 * 24 * 1.9 + 1}).best


def test_other_jobs_are_named_first():
    shorter = SOUTH.replace(tokens=1e11, sequence_length=1024)

    result = search([NORTH, shorter, OLD], "cost")

    caution = result.findings[0]
    assert (caution.kind, caution.text) == ("caution", "the plans train different jobs")
    length, tokens = caution.details
    assert length == "sequence length: 2,048 for North and Old; 1,024 for South"
    assert tokens.startswith("length of the run: 200,000,000,000 tokens for North and Old; 100,")
    assert not find(search([NORTH, SOUTH.replace(library="ddp", zero=0)]), "caution")


@pytest.mark.parametrize("ask", [search, scale])
def test_a_swept_key_makes_the_jobs_the_same(ask):
    plans = [NORTH, OLD.replace(tokens=1e11)]

    assert not find(ask(plans, over={"run.tokens": [1e10]}), "caution")
    assert find(ask(plans, over={"run.price": [2.0]}), "caution")


def test_reason_has_the_quoted_price_and_counts_spare_nodes():
    result = search([NORTH.replace(spares=1, price=1.0), OLD], "cost")

    (reason,) = find(result, "reason")
    days = get_rows(result)["North"]["duration_s"] / DAY
    assert reason.figures["price_usd"] == 1.0
    assert reason.figures["gpu_hours"] == pytest.approx(3 * 8 * 24 * days)


def test_plans_without_titles_are_named_by_their_files_or_their_differences(tmp_path):
    plans = [NORTH.replace(title=None), OLD.replace(title=None, link="infiniband-ndr")]
    paths = [tmp_path / "one.toml", tmp_path / "two.toml"]
    for plan, path in zip(plans, paths, strict=True):
        plan.save(path)

    assert [*get_rows(search(paths))] == ["one", "two"]
    assert [*get_rows(search(plans))] == ["H100, $2.90 per GPU-hour", "A100, $1.40 per GPU-hour"]
    assert [*get_rows(search([NORTH, NORTH]))] == ["plan 1", "plan 2"]
    with pytest.raises(PlanError, match="the list of plans is empty"):
        search([])


def test_command_line_ranks_files_and_writes_the_winners(simulate, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    OLD.replace(title="=1+1").save("old one.toml")
    NORTH.save("north.toml")
    with (tmp_path / "north.toml").open("a") as file:
        file.write("# quoted by phone\n")
    arguments = ["search", "old one.toml", "north.toml", "--for", "cost", "--set", "tokens=1e11"]

    code, out, _ = simulate(*arguments, "--json", "--write", "best.toml", "--csv", "rows.csv")

    content = json.loads(out)
    old, north = content["rows"]
    assert (code, north["is_best"], old["plan"]) == (0, True, "=1+1")
    assert predict("best.toml").cost_usd == pytest.approx(north["cost_usd"])
    assert "# quoted by phone" in (tmp_path / "best.toml").read_text()
    with (tmp_path / "rows.csv").open(newline="") as file:
        assert [row["plan"] for row in csv.DictReader(file)] == ["'=1+1", "North"]
    assert simulate(*arguments, "--write", "old one.toml")[0] == 2

    # The vendor's command exports the very job of its row.
    (step,) = (each for each in content["findings"] if "share_of_variance" in each["figures"])
    export = shlex.split(step["command"].partition(" > ")[0])
    code, script, _ = simulate(*export[1:])
    assert (code, script[:11]) == (0, "#!/bin/bash")
    measured = json.loads(simulate(*export[2:-1], "--json")[1])
    row = north if export[2] == "north.toml" else old
    assert measured["step_time_s"] == pytest.approx(row["step_time_s"])


def test_the_job_that_settles_a_close_call_has_a_few_steps_and_is_not_submitted(
    simulate, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    plan = NORTH.replace(library="torchtitan", micro=2)
    plan.save("north.toml")
    (point,) = scale(plan, {"nodes": [2]}).points
    offer = Offer("North", 0, point, PlanOrigin("north.toml", {"tokens": 1e12}))
    _, command = close_call._write_command(offer, close_call._Measurement(0, close_call._WHOLE_JOB))
    export, _, target = command.partition(" > ")
    assert target == "short-job.sh"
    code, script, _ = simulate(*shlex.split(export)[1:])
    assert code == 0
    assert "--training.steps 30\n" in script


def test_close_call_between_networks_asks_for_the_slow_one():
    rival = SOUTH.replace(price=0.7)

    result = search([NORTH, rival], "cost")

    (step,) = (each for each in result.findings if "share_of_variance" in each.figures)
    assert "have the vendor of South measure two nodes" in step.text
    assert step.command == "simulate calibrate --links --device cuda --out measured-South.toml"


def test_plans_with_fixed_layouts_have_break_even_prices_too():
    plans = [plan.replace(zero=3) for plan in (OLD, NORTH, SOUTH)]

    study = scale(plans, within={"days": 9})

    rows = get_rows(study)
    assert rows["South"]["break_even_price_usd"] is None  # it misses the deadline
    for finding, rival in zip(find(study, "break-even"), ("Old", "North"), strict=False):
        assert predict(finding.apply()).cost_usd == pytest.approx(rows[rival]["cost_usd"], rel=TIE)
    assert {each.at["plan"] for each in study.thresholds} == {"North", "Old"}
    assert "to settle North against Old, have the vendor of" in unwrap(study.text())
    assert not find(scale([plans[1], NORTH.replace(title="DDP", zero=0)]), "break-even")
