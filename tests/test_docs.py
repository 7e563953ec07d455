"""Check the documentation's links, commands, examples and figures."""

import re
import shlex
import shutil
import tomllib
from collections import Counter, defaultdict
from collections.abc import Iterator
from fnmatch import fnmatch
from pathlib import Path

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.cli import main
from rehearsal.simulator.cli.commands import cli
from rehearsal.simulator.cost_models.collectives.table import TABLE
from rehearsal.simulator.planning.graph_defaults import MAX_CABLES, MAX_HOSTS
from rehearsal.simulator.planning.tables import value_types

ROOT = Path(__file__).parents[1]
DOCS = ROOT / "docs"
PAGES = [ROOT / "README.md", ROOT / "CHANGELOG.md", *sorted(DOCS.glob("*.md"))]
FOLDERS = "models|topologies|simulator|calibration|tests|plans|benchmarks|notebooks"


def text_of(name: str) -> str:
    return (DOCS / name).read_text("utf-8")


def blocks(page: Path, language: str) -> list[str]:
    """Code of a language on a page."""
    pattern = rf"^```{language}\n(.*?)^```$"
    return re.findall(pattern, page.read_text("utf-8"), re.MULTILINE | re.DOTALL)


def anchors(headings: list[str]) -> Iterator[str]:
    """The anchors that GitHub gives to headings; repeated ones are numbered."""
    seen = Counter()
    for heading in headings:
        name = re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")
        yield f"{name}-{seen[name]}" if seen[name] else name
        seen[name] += 1


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_links_lead_somewhere(page):
    for target in re.findall(r"\]\((?!https?:)([^)\s]+)\)", page.read_text("utf-8")):
        path, _, fragment = target.partition("#")
        found = (page.parent / path) if path else page
        assert found.exists(), target
        if fragment:
            headings = re.findall(r"^#+ (.*)$", found.read_text("utf-8"), re.MULTILINE)
            assert fragment in anchors(headings), target


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_named_files_are_there(page):
    names = re.findall(rf"`((?:{FOLDERS})/[\w./-]*)`", page.read_text("utf-8"))
    assert [name for name in names if not (ROOT / name).exists()] == []


def test_readme_names_every_page():
    readme = (ROOT / "README.md").read_text("utf-8")
    assert all(f"(docs/{each.name})" in readme for each in DOCS.glob("*.md"))


def test_every_collective_algorithm_is_listed():
    algorithms = defaultdict(list)
    for row in TABLE.values():
        algorithms[row.pattern].append(f"`{row.name}`")
    page = text_of("networks.md")
    for pattern, names in algorithms.items():
        assert f"| {pattern} | {', '.join(names)} |" in page


@pytest.mark.parametrize("name", ["gpt-1.3b-leaf-spine", "gpt-small-2cpu"])
def test_every_key_of_the_answer_is_explained(name):
    answer = simulate(Plan.load(ROOT / "plans" / f"{name}.toml")).to_json()
    parts = (answer, answer["breakdown"], answer.get("network", {}))
    keys = {key for part in parts for key in part}
    page = text_of("report.md")
    assert {key for key in keys if f"`{key}`" not in page} == set()


def test_limits_of_the_input_are_those_that_are_checked():
    page = text_of("limits.md")
    limits = (value_types.MAX_DEVICES, value_types.MAX_LAYERS, value_types.MAX_DIMENSION)
    for limit in limits:
        assert f"| {limit:,} |" in page
    assert f"| {MAX_HOSTS:,} and {MAX_CABLES:,} |" in page


def commands(page: Path) -> list[str]:
    """Calls of the program on a page, in its examples and within its text."""
    text = page.read_text("utf-8")
    lines = "\n".join(blocks(page, "sh"))
    return re.findall(r"`(simulate [^`]+)`", text) + re.findall(
        r"^simulate .*$", lines, re.MULTILINE
    )


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_commands_have_these_options_and_files(page, monkeypatch):
    monkeypatch.chdir(ROOT)
    for line in commands(page):
        words = shlex.split(line.partition(">")[0], comments=True)[1:]
        files = [word for word in words if re.match(f"({FOLDERS})/", word)]
        assert [name for name in files if not Path(name).exists()] == [], line
        command = cli.commands.get(words[0], cli.commands["predict"])
        rest = words[words[0] in cli.commands :]
        if rest and "--help" not in rest:  # else the text only names the command
            command.make_context("simulate", rest)


def test_report_page_shows_the_report_of_its_plan():
    expected = ROOT / "tests" / "plans" / "expected" / "gpt-175b-512gpu.txt"
    assert blocks(DOCS / "report.md", "text")[0] in expected.read_text("utf-8")


def test_plan_of_the_readme_is_the_example():
    (shown,) = blocks(ROOT / "README.md", "toml")
    example = Plan.load(ROOT / "plans" / "llama3-70b-64gpu.toml")
    assert Plan.from_mapping({"title": example.title, **tomllib.loads(shown)}) == example


def follow(text: str, capsys) -> None:
    """Run a page's examples in order; a text block must be in the preceding output."""
    output = ""
    for language, code in re.findall(r"^```(\w+)\n(.*?)^```$", text, re.MULTILINE | re.DOTALL):
        if language == "text":
            assert code in output
        elif language == "python":
            exec(code, {})
        elif language == "sh":
            for line in re.findall(r"^simulate (.*)$", code, re.MULTILINE):
                stated = re.search(r"# exit code (\d)", line)
                assert exit_code(line) == (int(stated[1]) if stated else 0), line
        output = capsys.readouterr().out


def exit_code(arguments: str) -> int:
    try:
        main(shlex.split(arguments, comments=True))
    except SystemExit as end:
        return end.code or 0
    return 0


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return tmp_path


def tutorial_sections(*, needs_torch: bool) -> str:
    sections = text_of("tutorial.md").split("\n## ")
    return "\n".join(s for s in sections if ("simulate validate" in s) == needs_torch)


def test_readme_runs_as_shown(folder, capsys):
    shutil.copytree(ROOT / "plans", folder / "plans")
    (folder / "docs").mkdir()
    follow((ROOT / "README.md").read_text("utf-8"), capsys)
    assert (folder / "docs" / "breakdown.svg").exists()


@pytest.mark.slow
def test_tutorial_runs_as_shown(folder, capsys):
    follow(tutorial_sections(needs_torch=False), capsys)
    given, best = (simulate(name) for name in ("llama3-70b-64gpu.toml", "best.toml"))
    # "The original layout is within a few percent of the best."
    assert best.step_time_s <= given.step_time_s < 1.05 * best.step_time_s


@pytest.mark.slow
def test_real_run_of_the_tutorial_matches_its_prediction(folder, capsys):
    pytest.importorskip("torch.distributed")
    follow(tutorial_sections(needs_torch=True), capsys)
    assert (folder / "gpt-small-2cpu.toml").exists()


def test_device_of_the_manual_can_be_used(tmp_path):
    tables = blocks(DOCS / "calibration.md", "toml")
    first = next(n for n, text in enumerate(tables) if text.startswith('name = "h20"'))
    device, plan = tables[first : first + 2]
    (tmp_path / "h20.toml").write_text(device, "utf-8")
    (tmp_path / "plan.toml").write_text(plan, "utf-8")
    assert simulate(Plan.load(tmp_path / "plan.toml")).step_time_s > 0


def test_faults_are_told_as_shown(tmp_path, monkeypatch, capsys):
    plan = (ROOT / "plans" / "gpt-175b-512gpu.toml").read_text("utf-8")
    wrong = plan.replace("micro = 2", "mirco = 2").replace("infiniband", "infinband")
    (tmp_path / "bad.toml").write_text(wrong, "utf-8")
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SystemExit):
        main(["bad.toml"])
    assert capsys.readouterr().err in blocks(DOCS / "questions.md", "text")


def test_errors_by_kind_of_job_are_those_of_the_measurements():
    rows = [line.split(" | ") for line in text_of("measurements.md").splitlines()]
    means = {
        cells[1].strip("`"): float(cells[4].removesuffix(" %"))
        for cells in rows
        if cells[0].startswith("| [")
    }
    kinds = re.findall(r"\| (`[^|]*`) \| (\d+) to (\d+) % \|", text_of("accuracy.md"))
    assert kinds
    for tables, low, high in kinds:
        patterns = re.findall("`(.*?)`", tables)
        errors = [means[name] for p in patterns for name in means if fnmatch(name, p)]
        assert (round(min(errors)), round(max(errors))) == (int(low), int(high)), tables


def test_the_accuracy_table_is_that_of_the_measurements():
    section = text_of("measurements.md").split("\n## ")[1]
    table = section[section.index("| regime |") :]
    assert table in text_of("accuracy.md")
    (every,) = re.findall(r"^\| all \| \d+ \| \d+ \| ([\d.]+) %", table, re.MULTILINE)
    assert f"{float(every):.0f} % " in (ROOT / "README.md").read_text("utf-8")
