"""One declaration of a column serves rows of data, text and HTML."""

import re
from functools import partial
from operator import itemgetter

import pytest

import rehearsal
from rehearsal.simulator.output.table import Column, Table, all_are, build_row, membership_column

JOB = {
    "model": {"name": "llama3.2-1b", "layers": 4, "sequence_length": 512},
    "batch": {"global": 8, "micro": 1},
    "cluster": {"gpu": "h100", "nodes": 2, "gpus_per_node": 2},
    "run": {"tokens": 1e10},
}
LINKS, KEEP = ["ethernet-10", "infiniband-ndr"], ["tp", "pp", "cp", "recompute"]
ITEMS = [("first", 0.5, None), ("<second>", None, None)]
NAME = Column("name", "name", itemgetter(0), role="label")
SHARE = Column("share", "share", itemgetter(1), "{:.0%}".format)


def constant_column(heading, **options):
    return Column(None, heading, lambda _: 1, **options)


def test_one_declaration_gives_data_text_and_html():
    columns = [NAME, SHARE, Column("hidden", None, len), constant_column("shown")]
    assert build_row(columns, ITEMS[0]) == {"name": "first", "share": 0.5, "hidden": 3}
    table = Table.build(columns, ITEMS)
    assert table.wrap(80) == [
        "    name  share  shown",
        "   first    50%      1",
        "<second>      -      1",
    ]
    assert "<tr><td>&lt;second&gt;</td><td>-</td><td>1</td></tr>" in table.to_html()


def test_an_optional_column_is_displayed_only_with_a_value():
    columns = [Column(None, str(i), itemgetter(i), is_optional=True) for i in (1, 2)]
    assert Table.build(columns, ITEMS).grid == [("1",), ("0.5",), ("-",)]


def test_a_constant_column_is_stated_once_unless_it_is_redundant_or_an_answer():
    columns = [
        NAME,
        constant_column("TP", is_redundant=all_are("1")),
        constant_column("MBS"),
        constant_column("step", role="answer"),
    ]
    table = Table.build(columns, ITEMS).hide_constants()
    assert (table.grid[0], table.constants) == (("name", "step"), {"MBS": "1"})
    assert Table.build(columns, ITEMS[:1]).hide_constants().grid[0] == ("name", "MBS", "step")


def test_a_missing_value_is_a_difference_unless_its_row_failed():
    table = Table.build([NAME, SHARE], [*ITEMS, ITEMS[0]])
    assert table.hide_constants().grid[0] == ("name", "share")
    assert table.hide_constants(failed_rows={1}).grid[0] == ("name",)


def test_a_wide_table_omits_the_lowest_priorities_first():
    columns = [NAME, constant_column("high", priority=2), constant_column("low", priority=1)]
    table = Table.build(columns, ITEMS)
    headings = [table.fit(width).grid[0] for width in (19, 18, 1)]
    assert headings == [("name", "high", "low"), ("name", "high"), ("name",)]


def test_wrapped_text_repeats_the_labels():
    lines = Table.build([NAME, SHARE, constant_column("more")], ITEMS).wrap(15)
    assert [lines[0], lines[3], lines[4]] == ["    name  share", "", "    name  more"]


@pytest.mark.parametrize(
    ("call", "answer"),
    [
        (partial(rehearsal.scale, JOB, {"link": LINKS, "nodes": [1, 2, 3]}), "infiniband-ndr"),
        (partial(rehearsal.scale, JOB, {"link": LINKS, "gpu": ["a100", "h100"]}), "infiniband-ndr"),
        (
            partial(rehearsal.scale, [JOB, JOB | {"title": "long " * 30}], {"link": LINKS}),
            "infiniband-ndr",
        ),
        (partial(rehearsal.search, JOB, "cost", keep=KEEP), "the cheapest"),
        (partial(rehearsal.search, JOB, "cost", over={"link": LINKS}, keep=KEEP), "the cheapest"),
        (
            partial(rehearsal.compare, JOB, overrides={"link": LINKS[0], "gpu": "a100"}),
            "the step goes",
        ),
    ],
)
def test_every_report_has_its_answer_then_one_narrow_table_then_its_notes(call, answer):
    result = call()
    text = result.text()
    above, _, rest = result._repr_html_().partition("<table>")
    table, _, below = rest.partition("</table>")
    assert max(map(len, text.splitlines())) <= 100
    assert answer in above
    assert set(re.findall('<tr class="is-([a-z]+)"', above)) == {"answer"}
    assert "<table>" not in below
    assert " d</td>" in table
    assert not set(table) & set("*?~!")
    assert answer in " ".join(text.split("\n\n")[1].split())


def test_membership_goes_by_identity():
    member = [1]
    column = membership_column("is_member", [member])
    assert (column.get(member), column.get([1])) == (True, False)


def test_csv_and_json_of_a_search_over_node_counts_have_the_same_speedups():
    plan = {
        "model": {"name": "llama3-8b", "layers": 2, "sequence_length": 512},
        "batch": {"global": 4, "micro": 1},
        "training": {"library": "ddp"},
        "cluster": {"device": "h100", "gpus_per_node": 1},
    }
    result = rehearsal.search(plan, nodes=[1, 2], keep=["batch.micro"])
    speedups = [row["speedup"] for row in result.rows]
    assert speedups == [row["speedup"] for row in result.to_json()["plans"]]
    assert len(set(speedups)) > 1
