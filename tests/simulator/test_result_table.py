"""One declaration of a column serves rows of data, text and HTML."""

from operator import itemgetter

import rehearsal
from rehearsal.simulator.output.table import Column, Table, all_are, build_row, membership_column

ITEMS = [("first", 0.5, None), ("<second>", None, None)]
NAME = Column("name", "name", itemgetter(0))
SHARE = Column("share", "share", itemgetter(1), "{:.0%}".format)


def constant_column(heading, **options):
    return Column(None, heading, lambda _: 1, **options)


def test_one_declaration_gives_data_text_and_html():
    columns = [NAME, SHARE, Column("hidden", None, len), constant_column("shown")]
    assert build_row(columns, ITEMS[0]) == {"name": "first", "share": 0.5, "hidden": 3}
    table = Table.build(columns, ITEMS)
    assert table.fit(80) == [
        "    name  share  shown",
        "   first    50%      1",
        "<second>      -      1",
    ]
    assert "<tr><td>&lt;second&gt;</td><td>-</td><td>1</td></tr>" in table.to_html("title")


def test_an_optional_column_is_displayed_only_with_a_value():
    columns = [Column(None, str(i), itemgetter(i), is_optional=True) for i in (1, 2)]
    assert Table.build(columns, ITEMS).grid == [("1",), ("0.5",), ("-",)]


def test_only_text_omits_a_redundant_column():
    table = Table.build([NAME, constant_column("TP", is_redundant=all_are("1"))], ITEMS)
    assert table.fit(80)[0].split() == ["name"]
    assert "<th>TP</th>" in table.to_html("title")


def test_wide_text_omits_the_lowest_priorities_first():
    columns = [NAME, constant_column("high", priority=2), constant_column("low", priority=1)]
    table = Table.build(columns, ITEMS)
    headings = [table.fit(width)[0].split() for width in (19, 18, 1)]
    assert headings == [["name", "high", "low"], ["name", "high"], ["name"]]


def test_wrapped_text_repeats_the_labels():
    lines = Table.build([NAME, SHARE, constant_column("more")], ITEMS).wrap(15)
    assert [lines[0], lines[3], lines[4]] == ["    name  share", "", "    name  more"]


def test_joined_tables_show_a_common_heading_once():
    joined = Table.build([NAME, SHARE], ITEMS) | Table.build([NAME, constant_column("x")], ITEMS)
    assert joined.grid[0] == ("name", "share", "x")


def test_a_remark_follows_its_row():
    html = Table.build([NAME], ITEMS).to_annotated_html(["a < b", ""])
    assert '<td>first</td></tr><tr><td colspan="1"><i>a &lt; b</i></td></tr><tr><td>' in html


def test_membership_goes_by_identity():
    member = [1]
    column = membership_column("is_member", [member])
    assert (column.get(member), column.get([1])) == (True, False)


def test_csv_and_json_of_a_search_over_node_counts_have_the_same_speedups():
    plan = {
        "model": {"name": "llama3-8b", "layers": 2, "sequence_length": 512},
        "batch": {"global": 4, "micro": 1},
        "training": {"library": "ddp"},
        "cluster": {"device": "h100", "devices_per_node": 1},
    }
    result = rehearsal.search(plan, nodes=[1, 2], keep=["batch.micro"])
    speedups = [row["speedup"] for row in result.rows]
    assert speedups == [row["speedup"] for row in result.to_json()["plans"]]
    assert len(set(speedups)) > 1
