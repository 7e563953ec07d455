"""Check the documentation's links, commands, examples and figures."""

import re
import shlex
import tomllib
from collections import Counter
from collections.abc import Iterator
from itertools import pairwise, product
from pathlib import Path

import pytest

from rehearsal import Plan, catalog, simulate
from rehearsal.simulator.algorithms.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.cli.commands import cli
from rehearsal.simulator.memory.oom_risk import PEAK_ERROR
from rehearsal.simulator.output.reporting.accuracy_figures import BLIND_TESTS
from rehearsal.simulator.version import VERSION
from tests.golden.hints import REGENERATE_HINT
from tests.golden.quoted_output import CODE_BLOCK, is_real_run, run_block, run_examples
from tests.paths import ROOT

DOCS = ROOT / "docs"
PAGES = [*sorted(ROOT.glob("*.md")), *sorted(DOCS.glob("*.md"))]
# The others are generated references, and the page for those who change the code.
REFERENCES = {"api.md", "architecture.md", "commands.md", "measurements.md", "plan-keys.md"}
GUIDES = [page for page in sorted(DOCS.glob("*.md")) if page.name not in REFERENCES]
FOLDERS = "models|topologies|simulator|calibration|tests|plans|benchmarks|tools|notebooks"


def read_page(name: str) -> str:
    return (DOCS / name).read_text("utf-8")


def code_blocks(page: Path, language: str) -> list[str]:
    """Return a page's fenced code blocks in one language."""
    pattern = rf"^```{language}\n(.*?)^```$"
    return re.findall(pattern, page.read_text("utf-8"), re.MULTILINE | re.DOTALL)


def github_anchors(headings: list[str]) -> Iterator[str]:
    """Yield GitHub's anchors for headings. Repeated headings are numbered."""
    seen = Counter()
    for heading in headings:
        name = re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")
        yield f"{name}-{seen[name]}" if seen[name] else name
        seen[name] += 1


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_relative_links_and_anchors_resolve(page):
    for target in re.findall(r"\]\((?!https?:)([^)\s]+)\)", page.read_text("utf-8")):
        path, _, fragment = target.partition("#")
        target_path = (page.parent / path) if path else page
        assert target_path.exists(), target
        if fragment:
            headings = re.findall(r"^#+ (.*)$", target_path.read_text("utf-8"), re.MULTILINE)
            assert fragment in github_anchors(headings), target


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_referenced_paths_exist(page):
    names = re.findall(rf"`((?:{FOLDERS})/[\w./-]*)`", page.read_text("utf-8"))
    assert [name for name in names if not (ROOT / name).exists()] == []


def test_readme_links_every_page():
    readme = (ROOT / "README.md").read_text("utf-8")
    assert all(f"(docs/{page.name})" in readme for page in DOCS.glob("*.md"))


def test_nothing_tells_users_to_install_rehearsal_by_name():
    """The name belongs to another project on PyPI."""
    by_name = re.compile(r"rehearsal\[|pip3? install (-\S+ )*['\"]?rehearsal")
    folders = (ROOT / name for name in FOLDERS.split("|") if name != "tests")
    suffixes = {".py", ".ipynb", ".md", ".toml", ".sh"}
    files = [path for folder in folders for path in folder.rglob("*") if path.suffix in suffixes]
    assert [path for path in [*PAGES, *files] if by_name.search(path.read_text("utf-8"))] == []


def test_catalog_lists_every_collective_algorithm():
    rows = catalog("algorithms")
    listed = {(pattern, row["name"]) for row in rows for pattern in row["patterns"].split(", ")}
    assert listed == set(COLLECTIVE_ALGORITHMS)


@pytest.mark.parametrize("name", ["gpt-1.3b-leaf-spine", "gpt-small-2cpu"])
def test_every_json_report_key_is_documented(name):
    report = simulate(Plan.load(ROOT / "plans" / f"{name}.toml")).to_json()
    sections = (report, report["breakdown"], report.get("network", {}))
    keys = {key for section in sections for key in section}
    page = read_page("report.md")
    assert {key for key in keys if f"`{key}`" not in page} == set()


def documented_commands(page: Path) -> list[str]:
    """Return the `simulate` commands in a page's code blocks and inline code."""
    text = page.read_text("utf-8")
    lines = "\n".join(code_blocks(page, "sh"))
    return re.findall(r"`(simulate [^`]+)`", text) + re.findall(
        r"^simulate .*$", lines, re.MULTILINE
    )


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_documented_commands_parse_and_their_files_exist(page, monkeypatch):
    monkeypatch.chdir(ROOT)
    for line in documented_commands(page):
        argv = shlex.split(line.partition(">")[0], comments=True)[1:]
        files = [arg for arg in argv if re.match(f"({FOLDERS})/", arg)]
        assert [name for name in files if not any(ROOT.glob(name))] == [], line
        command = cli.commands.get(argv[0], cli.commands["predict"])
        arguments = argv[argv[0] in cli.commands :]
        if arguments and "--help" not in arguments:  # else the text only names the command
            command.make_context("simulate", arguments)


@pytest.mark.parametrize("page", GUIDES, ids=lambda page: page.stem)
def test_page_starts_with_a_question_a_command_and_its_output(page):
    introduction = page.read_text("utf-8").split("\n## ")[0]
    assert "?" in introduction.split("\n\n")[1]
    languages = [block[1] for block in CODE_BLOCK.finditer(introduction)]
    examples = set(pairwise(languages))
    assert examples & set(product(["sh", "python"], ["text", "console"]))


def test_readme_plan_matches_the_example_file():
    (readme_toml,) = code_blocks(ROOT / "README.md", "toml")
    example = Plan.load(ROOT / "plans" / "llama3-70b-64gpu.toml")
    assert Plan.from_mapping({"title": example.title, **tomllib.loads(readme_toml)}) == example


@pytest.fixture
def work_dir(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return tmp_path


def test_readme_examples_run_in_an_empty_folder(work_dir):
    readme = (ROOT / "README.md").read_text("utf-8")
    assert run_examples(readme, run_all=True) == readme, REGENERATE_HINT
    assert (work_dir / "site.toml").exists()


def test_tutorial_examples_run_in_an_empty_folder(work_dir):
    tutorial = read_page("tutorial.md")
    assert run_examples(tutorial, run_all=True) == tutorial, REGENERATE_HINT
    original, best = (simulate(name) for name in ("llama3-70b-64gpu.toml", "best.toml"))
    # "It is within a few percent of the best."
    assert best.step_time_s <= original.step_time_s < 1.05 * best.step_time_s


def test_two_small_runs_of_the_calibration_page_are_followed(work_dir):
    run_examples(read_page("calibration.md").split("\n## ")[0])
    overrides = {"profile": "site.toml", "nodes": 2, "global": 32}
    result = simulate("llama3-8b-128gpu-fsdp.toml", overrides=overrides)
    assert result.step_time_s == pytest.approx(3.6, rel=0.02)


@pytest.mark.extras
def test_real_run_of_the_tutorial_matches_its_prediction(work_dir):
    pytest.importorskip("torch.distributed")
    page = DOCS / "tutorial.md"
    real_runs = filter(is_real_run, code_blocks(page, "sh"))
    output = "".join(run_block("sh", code, {}) for code in real_runs)
    (quoted,) = code_blocks(page, "console")
    ledger_and_next_step = quoted[quoted.index("communication: equal") :]
    assert ledger_and_next_step in output
    assert (work_dir / "cpu.toml").exists()


def test_custom_device_example_in_the_docs_can_be_simulated(tmp_path):
    toml_blocks = code_blocks(DOCS / "calibration.md", "toml")
    index = next(i for i, text in enumerate(toml_blocks) if text.startswith('name = "h20"'))
    device, plan = toml_blocks[index : index + 2]
    (tmp_path / "h20.toml").write_text(device, "utf-8")
    (tmp_path / "plan.toml").write_text(plan, "utf-8")
    assert simulate(Plan.load(tmp_path / "plan.toml")).step_time_s > 0


def read_table(text: str, first_heading: str) -> dict[str, list[str]]:
    """Return the rows of the table with this first heading, by their first cell."""
    (table,) = (part for part in text.split("\n\n") if part.startswith(f"| {first_heading} |"))
    rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines()[2:])
    return {label: cells for label, *cells in rows}


def percent(share: float) -> str:
    return f"{100 * share:.0f} %"


def test_accuracy_page_quotes_the_blind_tests_as_reports_do():
    rows = read_table(read_page("accuracy.md"), "quantity")
    for index, test in enumerate(BLIND_TESTS):
        assert rows["version scored"][index] == test.version
        assert rows["size"][index] == f"{test.num_runs} runs in {test.num_tables} tables"
        assert rows["step time"][index].startswith(percent(test.step_error))
        assert rows["runs that were slower than predicted"][index] == percent(test.slower_share)


@pytest.mark.parametrize("page", [ROOT / "README.md", *GUIDES], ids=lambda page: page.stem)
def test_no_guide_speaks_of_an_earlier_version(page):
    earlier = r"(?i)\b(?:version|release|Rehearsal|profiles of|since|before) 0\.\d\b(?!\.\d| [%s])"
    assert re.findall(earlier, page.read_text("utf-8")) == []


def format_span(cells: list[str]) -> str:
    """Format the lowest and the highest error in a row, without the figures in parentheses."""
    errors = [int(error) for cell in cells for error in re.findall(r"(?<!\()\b(\d+) %", cell)]
    if min(errors) == max(errors):
        return f"{min(errors)} %"
    return f"{min(errors)} to {max(errors)} %"


def test_readme_quotes_the_figures_of_the_accuracy_page():
    readme = (ROOT / "README.md").read_text("utf-8")
    page = read_page("accuracy.md")
    rows = read_table(page, "quantity")
    names = ["step time", "peak memory", "throughput per GPU at another number of nodes"]
    names += [f"effect of another {kind}" for kind in ("network", "layout", "scheme")]
    spans = [format_span(rows[name]) for name in names]
    assert [error for error, _ in read_table(readme, "question").values()] == spans
    poor_scaling = format_span(rows["the same, where it changed by over 20 %"])
    assert f"Where scaling is poor, the error is {poor_scaling}" in readme
    assert f"{sum(test.num_runs for test in BLIND_TESTS)} published runs" in readme
    for index in (-2, -1):
        before, after = (rows[f"their larger runs, {x}calibrated"][index] for x in ("un", ""))
        assert f"from {before} to {after}" in readme


def test_report_page_states_the_usual_interval_of_a_peak():
    low, high = PEAK_ERROR
    assert f"usually {low} to {high} times" in read_page("report.md")


def test_changelog_starts_with_the_current_version():
    changelog = (ROOT / "CHANGELOG.md").read_text("utf-8")
    assert re.findall(r"^## ([\d.]+)", changelog, re.MULTILINE)[0] == VERSION.removesuffix(".0")
