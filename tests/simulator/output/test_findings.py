"""The record of a finding, its three renderers, and the findings of one prediction."""

import json
import shlex
from math import inf

import pytest

from rehearsal import Finding, import_plan, load_example, scale, simulate
from rehearsal.simulator.findings import KINDS, Effect, changes_decision, merge_findings
from rehearsal.simulator.output.findings.answer import Answer
from rehearsal.simulator.output.findings.collection import Findings
from rehearsal.simulator.output.reporting.text_layout import REPORT_WIDTH
from rehearsal.simulator.output.table import Column, Table
from rehearsal.simulator.planning.text.overrides import format_set_options
from tests.findings import select
from tests.paths import ROOT

PLAN = load_example("llama3-8b-8gpu").replace({"model.layers": 4})
TOO_LARGE = {"batch.micro": 8, "model.sequence_length": 131072}
AXOLOTL_JOB = "base_model: Qwen/Qwen3-8B\nsequence_len: 512\nmicro_batch_size: 1\n"
NICS = "cluster.network.nics_per_node"
ASSUMED = Finding(
    "assumed",
    "8 NICs per node",
    key=NICS,
    rows=(0,),
    overrides={"cluster.nodes": 2, NICS: 4, "batch.micro": None},
    effect=Effect(step_time_s=3.0, time_ratio=4.2),
    plan=PLAN,
)


def name_rows(rows):
    return "TP " + " and ".join(str(2 ** (row + 5)) for row in rows)


def build_answer(*findings):
    table = Table.build([Column(None, "TP", str)], [32, 64, 128])
    return Answer("A title", [table], findings, name_rows)


def test_an_answer_has_its_lines_then_its_table_then_its_merged_findings():
    answer = build_answer(
        Finding("next step", "measure two nodes", command="simulate calibrate --links"),
        ASSUMED,
        Finding("invalid", "the model has 32 heads", rows=(1,)),
        Finding("invalid", "the model has 32 heads", rows=(2,)),
        Finding("note", "a detail", is_relevant=False),
        Finding("best", "TP 32", rows=(0,)),
    )

    settings = "cluster.nodes = 2, nics_per_node = 4, batch.micro unset"
    assert answer.text().splitlines() == [
        "A title",
        "",
        "  best         TP 32",
        "",
        *(" TP", " 32", " 64", "128"),
        "",
        "  invalid      TP 64 and 128: the model has 32 heads",
        "  assumed      TP 32: 8 NICs per node",
        f"                 with {settings}: time x 4.2 (3.00 s)",
        "  next step    measure two nodes: simulate calibrate --links",
        "",
        "  --explain adds further findings",
    ]
    assert answer.text(explain=True).endswith("  note         a detail")
    assert "a detail" in answer.to_html().partition("<details>")[2]
    assert answer.conclusion == "best: TP 32"


def test_findings_merge_only_if_they_differ_in_nothing_but_their_rows():
    first = Finding("memory", "close to OOM", rows=(2,), is_relevant=False)
    second = Finding("memory", "close to OOM", rows=(0, 2))
    other = Finding("memory", "close to OOM", rows=(1,), figures={"memory_peak_bytes": 1.0})

    merged, kept = merge_findings([first, other, second])

    assert (merged.rows, merged.severity, kept) == ((2, 0), "warning", other)
    assert merge_findings([first, Finding("memory", "close to OOM")])[0].rows == ()


@pytest.mark.parametrize(
    ("effect", "is_decisive"),
    [
        (Effect(time_ratio=1.5), False),
        (Effect(time_ratio=1.7), True),
        (Effect(time_ratio=0.7), True),
        (Effect(cost_ratio=4.0), False),  # the answer is not about the cost
        (Effect(time_ratio=1.01, changes_verdict=True), True),
        (Effect(time_ratio=1.01, changes_winner=True), True),
    ],
)
def test_an_effect_decides_if_it_changes_the_winner_or_verdict_or_leaves_the_range(
    effect, is_decisive
):
    assert changes_decision(effect, {"time": (0.8, 1.6)}) == is_decisive


def test_a_finding_applies_its_overrides_to_its_plan():
    assert ASSUMED.apply() == PLAN.replace(nodes=2, nics_per_node=4, micro=None)
    with pytest.raises(ValueError, match="has no overrides"):
        Finding("note", "nothing to change").apply()


def test_a_long_command_can_be_pasted_into_a_shell():
    words = ["simulate", "PLAN"]
    for index in range(9):
        words += ["--set", f"title=run {index} --of nine"]
    text = Findings([Finding("next step", "run it", command=shlex.join(words))]).text()
    lines = text.splitlines()[1:]

    assert len(lines) > 1
    assert max(map(len, lines)) <= REPORT_WIDTH
    assert shlex.split("\n".join(lines).replace("\\\n", "")) == words


def test_the_many_options_of_a_change_can_be_pasted_into_a_shell():
    overrides = {"title": "a " * 30 + "title", "parallelism.stages": [1, 1, 1, 1], NICS: 2}
    option = Finding("option", "try it", overrides=overrides, effect=ASSUMED.effect, plan=PLAN)
    options = Findings([option]).text().partition("with:\n")[2]

    assert shlex.split(options.replace("\\\n", "")) == shlex.split(format_set_options(overrides))


def test_the_words_of_users_stay_text_in_html():
    words = "<script>`<b>`"
    finding = Finding("note", words, where=words, details=(words,), command=words)
    html = Answer(words, [], [finding]).to_html().removeprefix("<p><b>")

    assert "<script>" not in html
    assert "<b>" not in html
    assert html.count("&lt;script&gt;") == 5


def test_the_json_has_every_field_and_no_infinity():
    unbounded = Finding("threshold", "at least 8 nodes", figures={"low": 8, "high": inf})
    assumed, threshold = json.loads(
        json.dumps(Findings([ASSUMED, unbounded]).to_json(), allow_nan=False)
    )

    assert (assumed["kind"], assumed["severity"], assumed["key"]) == ("assumed", "warning", NICS)
    assert (assumed["rows"], assumed["overrides"]) == ([0], ASSUMED.overrides)
    assert assumed["effect"]["time_ratio"] == 4.2
    assert assumed["message"].startswith("8 NICs per node; with cluster.nodes = 2")
    assert threshold["figures"] == {"low": 8, "high": None}
    assert assumed.keys() == threshold.keys()


@pytest.mark.extras
def test_a_data_frame_has_the_same_columns_without_any_finding():
    frame = Findings([ASSUMED]).to_pandas()

    assert (frame.kind[0], frame.time_ratio[0]) == ("assumed", 4.2)
    assert list(Findings().to_pandas().columns) == list(frame.columns)


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"device": "h100", "run.steps": 1000},
        TOO_LARGE,
    ],
    ids=["plain", "with a cost", "OOM"],
)
def test_the_screen_has_the_relevant_findings_and_the_other_outputs_have_all(changes):
    result = simulate(PLAN.replace(changes))
    screen = " ".join(result.text().split())
    explained = " ".join(result.text(explain=True).split())
    findings = result.findings

    assert {"detail", "notice"} <= {finding.severity for finding in findings}
    for finding in findings:
        line = " ".join(Findings([finding]).text().split()).removeprefix(f"{finding.kind} ")
        assert line in explained
        assert (line in screen) == finding.is_relevant
    assert result.to_json(assumptions=True)["findings"] == findings.to_json()
    assert result._repr_html_().count('<tr class="is-') == len(findings)


def test_an_assumption_is_on_the_screen_if_its_alternative_leaves_the_interval():
    result = simulate(load_example("llama3-70b-64gpu").replace({"model.layers": 20}))
    low, high = result.interval_s
    (board,) = select(result, "assumed", "cluster.fabric")
    (network,) = select(result, "assumed", "cluster.network.link")

    assert simulate(board.apply()).step_time_s > high
    assert low < simulate(network.apply()).step_time_s < high
    assert (board.severity, network.severity) == ("warning", "detail")


def test_a_remedy_can_be_applied():
    result = simulate(PLAN.replace(TOO_LARGE))
    remedy = select(result, "remedy")[0]

    assert result.fits == "no"
    assert simulate(remedy.apply()).fits == remedy.effect.fits != "no"


def test_a_collective_has_findings_that_can_be_applied():
    ring = {"nodes": 8, "gpus_per_node": 1, "link": "ethernet-10", "topology": "ring"}
    result = simulate(ROOT / "plans" / "all-reduce-8-a100.toml", overrides=ring)
    (option,) = select(result, "option")

    assert simulate(option.apply()).prediction.time_s == pytest.approx(option.effect.step_time_s)
    assert result.to_json()["findings"] == result.findings.to_json()


def test_an_import_says_how_far_its_plan_is_the_job(tmp_path):
    path = tmp_path / "job.yml"
    path.write_text(AXOLOTL_JOB, "utf-8")
    imported = import_plan(path, ["cluster.device=a100"])
    guessed = {guess.key for guess in imported.plan.imported.guesses}

    assert {finding.key for finding in select(imported, "guessed")} == guessed != set()
    assert "cluster.device" not in guessed
    assert (imported.findings[0].kind, imported.findings[-1].kind) == ("verdict", "next step")


def test_the_manual_explains_every_kind():
    page = (ROOT / "docs" / "findings.md").read_text("utf-8")

    assert [kind for kind in KINDS if f"`{kind}`" not in page] == []


def test_a_sweep_names_each_guess_of_an_import_once(tmp_path):
    path = tmp_path / "job.yml"
    path.write_text(AXOLOTL_JOB, "utf-8")
    plan = import_plan(path, ["cluster.nodes=2"]).plan
    sweep = scale(plan, {"model.layers": [2, 4]})
    keys = [finding.key for finding in select(sweep, "guessed") if finding.key]
    guessed = [guess.key for guess in plan.imported.guesses]

    assert sorted(keys) == sorted({*keys, *guessed})
    assert all(key.rpartition(".")[2] in sweep.text().partition("guessed")[2] for key in guessed)
