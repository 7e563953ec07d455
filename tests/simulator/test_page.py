"""The page of a prediction: what stands in it, and that it loads nothing."""

import json
from html.parser import HTMLParser
from math import prod
from pathlib import Path

import pytest

import rehearsal
from rehearsal import Plan
from rehearsal.topologies.units import format_quantity

ROOT = Path(__file__).parents[2]
TITLE = "a <b>bold</b> & \"quoted\" </script><script>alert('no')</script> title"


class Page(HTMLParser):
    """Tags, attributes and text of a page."""

    def __init__(self, source: str) -> None:
        super().__init__()
        self.tags, self.texts, self.grid = [], [], ""
        self.open = ""
        self.feed(source)

    def handle_starttag(self, tag, attrs):
        self.open = dict(attrs).get("id", tag) if tag == "script" else tag
        self.tags.append((tag, dict(attrs)))

    def handle_endtag(self, tag):
        self.open = ""

    def handle_data(self, data):
        if self.open == "grid":
            self.grid += data
        elif self.open not in {"script", "style"}:
            self.texts.append(data)


@pytest.fixture(scope="module")
def result():
    plan = Plan.load(ROOT / "plans" / "mlp-1gpu-small.toml")
    return rehearsal.simulate(plan.replace({"title": TITLE, "run.steps": 1000, "run.price": 2.0}))


@pytest.fixture(scope="module")
def source(result):
    return result.to_html()


@pytest.fixture(scope="module")
def page(source):
    return Page(source)


def test_the_answer_comes_first_and_all_parts_are_there(page, result):
    words = " ".join(page.texts)
    places = [
        words.index(text)
        for text in (
            *("The full run takes", "Step time breakdown", "Sensitivity"),
            *("What if", "Timeline", "Peak memory per GPU", "Provenance"),
        )
    ]
    assert places == sorted(places)
    assert format_quantity(result.step_time_s, "s") in words
    assert result.plan.content_hash[:12] in words


def test_it_loads_nothing(page):
    """No attribute names a resource; what a plan brings could not load one either."""
    for tag, attributes in page.tags:
        assert tag not in {"link", "img", "iframe", "object", "embed"}
        assert "src" not in attributes
        for name in ("href", "xlink:href"):  # shapes of the picture itself
            assert attributes.get(name, "#").startswith("#")
    assert any("default-src 'none'" in a.get("content", "") for _, a in page.tags)


def test_text_of_users_stays_text(page, source):
    assert TITLE in page.texts
    assert "<b>" not in source
    assert source.count("</script>") == 2  # the numbers of the sliders, and the script


def test_sliders_begin_at_the_plan_and_have_a_cell_for_each_combination(page, result):
    grid = json.loads(page.grid)
    sliders = [a for tag, a in page.tags if a.get("type") == "range"]
    sizes = [len(values) for values in grid["values"]]
    assert sizes == [int(slider["max"]) + 1 for slider in sliders]
    assert len(grid["cells"]) == prod(sizes)
    place = 0
    for slider, size in zip(sliders, sizes, strict=True):
        place = place * size + int(slider["value"])
    step_time, *_, money, remark = grid["cells"][place]
    assert step_time == format_quantity(result.step_time_s, "s")
    assert money.startswith("$")
    assert remark == ""


def test_the_command_writes_it_whole(simulate, tmp_path):
    path = tmp_path / "report.html"
    code, _, _ = simulate(str(ROOT / "plans" / "mlp-1gpu-small.toml"), "--html", str(path))
    assert code == 0
    assert path.read_text(encoding="utf-8").endswith("</html>\n")


def test_one_collective_has_no_page(simulate, tmp_path):
    path = tmp_path / "report.html"
    code, _, _ = simulate(str(ROOT / "plans" / "all-reduce-8-a100.toml"), "--html", str(path))
    assert code == 2
    assert not path.exists()
