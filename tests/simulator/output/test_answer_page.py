"""The HTML page of a sweep, a search or a comparison, and the command that reproduces it."""

import csv
import io
import os
import re
import shlex
import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest

import rehearsal as rh
from rehearsal import Plan, PlanError
from rehearsal.simulator.analyses.scaling import sweep
from tests.paths import ROOT
from tests.samples import scheme_functions
from tests.samples.offers import HOSTILE_TITLE, KEEP, Page, list_offers, make_offer, save_offers

KEEP_OPTIONS = " ".join(f"--keep {key}" for key in KEEP)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    """Work in a folder with the three offers."""
    path = tmp_path / "private"
    path.mkdir()
    save_offers(path)
    monkeypatch.chdir(path)
    return path


@pytest.fixture
def reproduce(simulate, tmp_path, monkeypatch):
    """Follow a page's instructions in an empty folder, and return the page that they give."""

    def follow(html, other_files=()):
        page = Page(html)
        target = tmp_path / "reader"
        for name, text in page.plans.items():
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            (target / name).write_text(text, "utf-8")
        for file in other_files:
            shutil.copy(file, target)
        monkeypatch.chdir(target)
        if page.command.startswith("simulate "):
            simulate(*shlex.split(page.command)[1:])
        else:
            exec(page.command, {})
        return Path("page.html").read_text("utf-8")

    return follow


def write_page(simulate, command, exit_code=0):
    code, _, errors = simulate(*shlex.split(command), "--html", "out.html")
    assert code == exit_code, errors
    return Path("out.html").read_text("utf-8")


@pytest.mark.parametrize(
    "command",
    [
        "scale a.toml b.toml c.toml --within days=6 --set 'title=' --energy",
        "scale a.toml --over nodes=1..2 --over device+price=h100+2,b200+5 --weak --show cost",
        f"search a.toml b.toml --for cost --within 'days=900 h' --margin 0.1 {KEEP_OPTIONS}",
        f"search b.toml --set precision=fp8 --energy {KEEP_OPTIONS}",
        "compare a.toml --set device=h200 --engine analytical",
        "compare a.toml b.toml c.toml --set seq_len=1024",
        f"scale {ROOT}/plans/all-reduce-8-a100.toml --over 'size=1 MiB..4 MiB'",
    ],
    ids=["plans", "grid", "offers", "layouts", "changes", "baseline", "collective"],
)
def test_a_commands_page_reproduces_itself(simulate, reproduce, command):
    html = write_page(simulate, command)
    assert reproduce(html) == html


def test_a_page_of_a_trace_names_the_trace_that_it_needs(simulate, reproduce, folder):
    rh.simulate("a.toml").save_trace("step.json")
    html = write_page(simulate, f"compare a.toml {folder}/step.json --set nodes=1")
    assert "It also reads step.json," in html
    assert reproduce(html, [folder / "step.json"]) == html


@pytest.mark.parametrize(
    ("call", "start"),
    [
        (
            lambda: rh.scale(make_offer("Fast"), {"nodes": range(1, 3)}, within={"days": 2}),
            "simulate scale PLAN.toml --over nodes=1,2 --within days=2",
        ),
        (
            lambda: rh.scale(iter(list_offers(title=None)), overrides={"run.price": None}),
            "simulate scale",
        ),
        (
            lambda: rh.search(
                tomllib.loads(str(make_offer("Fast"))) | {"nodes": 2, "dp": 3},
                "cost",
                over={("device", "price"): [("h100", 2), ("h200", 3.5)]},
                keep=KEEP,
            ),
            "simulate search PLAN.toml --for cost --over device+price=h100+2,h200+3.5",
        ),
        (lambda: rh.compare(*list_offers()[:2], "analytical"), "simulate compare Cheap.toml"),
        (lambda: rh.compare(list_offers()[:2]), "import rehearsal"),
        (lambda: rh.scale("b.toml", variants={"8": {"precision": "fp8"}, "16": {}}), "import"),
        (
            lambda: rh.scale("b.toml", {"description": ["a, b", "c"]}),
            "import rehearsal",
        ),
    ],
    ids=["plan", "untitled", "dict", "pair", "list", "variants", "commas"],
)
def test_a_calls_page_reproduces_itself(reproduce, call, start):
    html = call().to_html()
    assert Page(html).command.startswith(start)
    # A next step names a plan object PLAN.toml, and the same plan in a file by that file.
    commands = re.compile(r"<code>simulate .*?</code>")
    assert commands.sub("", reproduce(html)) == commands.sub("", html)


def test_the_command_of_a_scheme_function_names_its_file(reproduce):
    plan = make_offer("Fast", scheme=scheme_functions.local_sgd)
    html = rh.compare(plan, overrides={"period": 4}).to_html()
    assert "--scheme-file scheme_functions.py" in Page(html).command
    copy = Page(reproduce(html, [scheme_functions.__file__]))
    assert copy.texts["text"] == Page(html).texts["text"]


def test_a_page_says_if_an_argument_has_no_text():
    html = rh.scale("a.toml", {"scheme": ["all-reduce", scheme_functions.local_sgd]}).to_html()
    assert "no command can state" in html
    assert [*Page(html).plans] == ["a.toml"]


def test_the_parts_of_a_page_are_in_the_order_of_a_decision():
    result = rh.scale(["a.toml", "b.toml"], within={"days": 6})
    html = result.to_html("out.html")
    assert Path("out.html").read_text("utf-8") == html
    best = next(finding for finding in result.findings if finding.kind == "best")
    parts = ["<h1>", best.text, "<svg", 'class="results', ">Findings<", 'id="command"', "<h3>"]
    positions = [*map(html.index, parts)]
    assert positions == sorted(positions)
    ids = re.findall(r' id="([^"]+)"', html)
    assert len(ids) == len(set(ids))
    assert set(re.findall(r'(?:url\(|href=")#([\w-]+)', html)) <= set(ids)


def test_a_page_has_the_plan_as_it_was_when_the_question_was_asked():
    Path("a.toml").write_text(text := f"\n# A quote.\n{make_offer('Cheap')}\n", "utf-8")
    result = rh.compare("a.toml", "b.toml")
    make_offer("Fast").save("a.toml")
    assert Page(result.to_html()).plans["a.toml"] == text


def test_files_of_one_name_stay_apart(simulate, reproduce, tmp_path):
    paths = [tmp_path / name / "offer.toml" for name in ("x", "y")]
    for path, offer in zip(paths, list_offers(), strict=False):
        path.parent.mkdir()
        offer.save(path)
    html = write_page(simulate, f"compare {paths[0]} {paths[1]}")
    assert len(Page(html).plans) == 2
    assert reproduce(html) == html


def test_a_page_has_no_folder_of_the_machine(simulate, reproduce, folder, tmp_path):
    config = '{"model_type": "llama", "hidden_size": 512, "num_hidden_layers": 2,'
    config += ' "num_attention_heads": 8, "intermediate_size": 1024, "vocab_size": 1000}'
    (folder / "config.json").write_text(config, "utf-8")
    model = {"file": "config.json", "sequence_length": 2048}
    Path("own.toml").write_text(str(make_offer("Fast", model=model)), "utf-8")
    pages = [
        rh.compare(Plan.load("own.toml"), make_offer("Fast")).to_html(),
        write_page(simulate, f"compare {folder}/own.toml {folder}/c.toml"),
    ]
    for html in pages:
        assert "It also reads config.json," in html
        assert tmp_path.name not in html
    # A plan without a file gets one that is named after its model's file.
    assert "file config.json.toml" in Page(pages[0]).plans
    assert reproduce(pages[1], [folder / "config.json"]) == pages[1]


def test_a_page_has_no_address_of_a_scheduler(monkeypatch):
    local_executor = sweep.SweepExecutor
    monkeypatch.setattr(sweep, "SweepExecutor", lambda _: local_executor(None))
    html = rh.scale(["a.toml", "b.toml"], on="dask://localhost:1", fresh=True, keep=id).to_html()
    assert Page(html).command == "simulate scale a.toml b.toml --html page.html"
    assert "dask" not in html


def test_a_hostile_title_stays_text(simulate):
    make_offer("Cheap", title=HOSTILE_TITLE).save("a.toml")
    description = shlex.quote(f"description={HOSTILE_TITLE}; touch made")
    page = Page(write_page(simulate, f"scale a.toml b.toml --set {description} --csv out.csv"))
    assert "script" not in page.tags
    titled = Page(rh.compare("a.toml", overrides={"nodes": 2}).to_html())
    assert HOSTILE_TITLE in titled.texts["h1"][0]
    assert "script" not in titled.tags
    assert {"=1+1", "$x$"} <= set(" ".join(page.texts["text"]).split())
    assert tomllib.loads(page.plans["a.toml"])["title"] == HOSTILE_TITLE
    rows = csv.DictReader(io.StringIO(Path("out.csv").read_text("utf-8")))
    assert next(rows)["plan"] == f"'{HOSTILE_TITLE}"
    script = f'simulate() {{ printf "%s\\n" "$@"; }}; {page.command}'
    words = subprocess.run(["sh", "-c", script], capture_output=True, text=True, check=True).stdout
    assert f"description={HOSTILE_TITLE}; touch made" in words.splitlines()
    assert not Path("made").exists()


@pytest.mark.parametrize("command", ["scale", "search", "compare"])
def test_a_page_replaces_no_input_and_no_other_output(simulate, command):
    before = Path("b.toml").read_text("utf-8")
    for options in (["--html", "b.toml"], ["--html", "out", "--csv", "out"]):
        code, _, errors = simulate(command, "a.toml", "b.toml", *options)
        assert code == 2
        assert "the same path is used" in errors
    assert Path("b.toml").read_text("utf-8") == before


def test_to_html_replaces_no_plan():
    study = rh.scale([Plan.load("a.toml"), "b.toml"])
    for result, path in ((study, "a.toml"), (study, "b.toml"), (study.scalings[1], "b.toml")):
        with pytest.raises(PlanError, match="used as an input"):
            result.to_html(path)


def test_a_page_is_written_if_no_offer_meets_the_limits(simulate):
    html = write_page(simulate, f"search a.toml b.toml --within cost=1 {KEEP_OPTIONS}", 3)
    assert {"Cheap", "Middle", "(over cost)", "limit: $1.00"} <= set(Page(html).texts["text"])


def test_an_interrupted_sweep_keeps_the_earlier_page(simulate, monkeypatch):
    evaluate = sweep.PointEvaluator.evaluate

    def interrupt(self, requests):
        yield next(iter(evaluate(self, requests)))
        raise KeyboardInterrupt

    monkeypatch.setattr(sweep.PointEvaluator, "evaluate", interrupt)
    Path("out.html").write_text("earlier", "utf-8")
    assert write_page(simulate, "scale a.toml b.toml --over nodes=1,2", 130) == "earlier"
    html = Path("out.partial.html").read_text("utf-8")
    assert "the sweep was interrupted" in html
    assert [*Page(html).plans] == ["a.toml", "b.toml"]


@pytest.mark.skipif(os.name != "posix", reason="needs /dev/fd")
def test_a_plan_from_a_pipe_is_on_the_page(simulate):
    reader, writer = os.pipe()
    os.write(writer, Path("a.toml").read_bytes())
    os.close(writer)
    html = write_page(simulate, f"scale /dev/fd/{reader} --over nodes=1,2")
    os.close(reader)
    assert Page(html).plans == {"PLAN.toml": Path("a.toml").read_text("utf-8")}
