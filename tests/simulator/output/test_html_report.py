"""The content of the HTML report, and that it loads no external resources."""

import json
from html.parser import HTMLParser
from math import prod

import pytest

import rehearsal
from rehearsal import Plan
from rehearsal.units import format_quantity
from tests.paths import ROOT

HOSTILE_TITLE = "a <b>bold</b> & \"quoted\" </script><script>alert('no')</script> title"


class ParsedPage(HTMLParser):
    """The tags, attributes and text of an HTML page."""

    def __init__(self, source: str) -> None:
        super().__init__()
        self.tags, self.texts, self.grid = [], [], ""
        self.open_tag = ""
        self.feed(source)

    def handle_starttag(self, tag, attrs):
        self.open_tag = dict(attrs).get("id", tag) if tag == "script" else tag
        self.tags.append((tag, dict(attrs)))

    def handle_endtag(self, tag):
        self.open_tag = ""

    def handle_data(self, data):
        if self.open_tag == "grid":
            self.grid += data
        elif self.open_tag not in {"script", "style"}:
            self.texts.append(data)


@pytest.fixture(scope="module")
def result():
    plan = Plan.load(ROOT / "plans" / "mlp-1gpu-small.toml")
    return rehearsal.simulate(
        plan.replace({"title": HOSTILE_TITLE, "run.steps": 1000, "run.price": 2.0})
    )


@pytest.fixture(scope="module")
def html_source(result):
    return result.to_html()


@pytest.fixture(scope="module")
def page(html_source):
    return ParsedPage(html_source)


def test_report_has_all_sections_in_order(page, result):
    page_text = " ".join(page.texts)
    positions = [
        page_text.index(text)
        for text in (
            *("The full run takes", "Step time breakdown", "Sensitivity"),
            *("What if", "Timeline", "Peak memory per GPU", "Provenance"),
        )
    ]
    assert positions == sorted(positions)
    assert format_quantity(result.step_time_s, "s") in page_text
    assert result.plan.content_hash[:12] in page_text


def test_report_loads_no_external_resources(page):
    """No attribute names a resource, and the CSP would block an injected one."""
    for tag, attributes in page.tags:
        assert tag not in {"link", "img", "iframe", "object", "embed"}
        assert "src" not in attributes
        for name in ("href", "xlink:href"):  # only references within the SVG
            assert attributes.get(name, "#").startswith("#")
    assert any("default-src 'none'" in attrs.get("content", "") for _, attrs in page.tags)


def test_html_in_plan_title_is_escaped(page, html_source):
    assert HOSTILE_TITLE in page.texts
    assert "<b>" not in html_source
    assert html_source.count("</script>") == 2  # the slider data and the script


def test_what_if_sliders_start_at_plan_values_and_cover_all_combinations(page, result):
    grid = json.loads(page.grid)
    sliders = [attrs for tag, attrs in page.tags if attrs.get("type") == "range"]
    sizes = [len(values) for values in grid["values"]]
    assert sizes == [int(slider["max"]) + 1 for slider in sliders]
    assert len(grid["cells"]) == prod(sizes)
    cell_index = 0
    for slider, size in zip(sliders, sizes, strict=True):
        cell_index = cell_index * size + int(slider["value"])
    step_time, *_, money, budget, remark = grid["cells"][cell_index]
    assert step_time == format_quantity(result.step_time_s, "s")
    assert money.startswith("$")
    assert " and $" in budget
    assert remark == ""


def test_html_option_writes_a_complete_file(simulate, tmp_path):
    path = tmp_path / "report.html"
    code, _, _ = simulate(str(ROOT / "plans" / "mlp-1gpu-small.toml"), "--html", str(path))
    assert code == 0
    assert path.read_text(encoding="utf-8").endswith("</html>\n")


def test_html_option_is_rejected_for_collective_benchmark_plan(simulate, tmp_path):
    path = tmp_path / "report.html"
    code, _, _ = simulate(str(ROOT / "plans" / "all-reduce-8-a100.toml"), "--html", str(path))
    assert code == 2
    assert not path.exists()
