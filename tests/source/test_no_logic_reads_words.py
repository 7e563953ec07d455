"""Only the renderers read the words of a finding, and no code decides by a finished sentence."""

import ast

import pytest

from tests.paths import ROOT

RENDERERS = ("simulator/output/findings/", "simulator/findings.py")
WORD_FIELDS = {"text", "where", "details"}
# What has a field `text` in a module that also handles findings, but is no finding.
OTHER_OWNERS = {"self", "baseline", "current", "file", "fit", "imported", "peak"}
RENDERING_FUNCTIONS = {"describe_finding", "format_findings", "format_effect", "list_statements"}
PROSE_NAMES = {
    *("advice", "answer", "caveat", "claim", "conclusion", "description", "hint", "note"),
    *("origin", "problem", "reason", "remark", "remedy", "sentence", "warning"),
}
STRING_METHODS = {
    *("count", "endswith", "find", "index", "partition", "removeprefix", "removesuffix"),
    *("replace", "rpartition", "rsplit", "split", "startswith"),
}
REGEX_FUNCTIONS = {"findall", "finditer", "fullmatch", "match", "search", "split", "sub"}
# These reword the error of another check, which ends a command before it has any finding.
ERROR_REWORDERS = {
    "calibration/score_files/parser.py",
    "simulator/planning/rules/objective.py",
    "simulator/primitives/scheme_functions/program.py",
}


def get_name(node):
    """Return the last name of an expression such as `point.reason[0].lower()`."""
    while isinstance(node, ast.Subscript):
        node = node.value
    if isinstance(node, ast.Call):
        is_cleanup = getattr(node.func, "attr", "") in {"lower", "strip", "rstrip"}
        return get_name(node.func.value if is_cleanup else node.func)
    return getattr(node, "attr", None) or getattr(node, "id", "")


def list_searched(node):
    """Return the expressions in whose characters a node looks for something."""
    if isinstance(node, ast.Compare) and isinstance(node.ops[0], ast.In | ast.NotIn):
        return node.comparators[:1]
    if not (isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute)):
        return []
    searched = [node.func.value] if node.func.attr in STRING_METHODS else []
    return [*searched, *node.args] if node.func.attr in REGEX_FUNCTIONS else searched


def find_readers(source):
    """Return the numbers of the lines that read a finding's words, or search a sentence."""
    nodes = list(ast.walk(ast.parse(source)))
    lines = {
        node.lineno
        for node in nodes
        for searched in list_searched(node)
        if get_name(searched) in PROSE_NAMES | RENDERING_FUNCTIONS
    }
    if "finding" in source.lower():
        called = {id(node.func) for node in nodes if isinstance(node, ast.Call)}
        lines |= {
            node.lineno
            for node in nodes
            if isinstance(node, ast.Attribute)
            and node.attr in WORD_FIELDS
            and id(node) not in called
            and get_name(node.value) not in OTHER_OWNERS
        }
    return sorted(lines)


@pytest.mark.parametrize(
    "source",
    [
        'is_ratio = " times" in finding.text',
        'any(each.text.startswith("the topology") for each in findings)',
        "words = findings[0].text",
        'finding.text == "no point fits"',
        "len(finding.where) > 40",
        'note.partition(" ")[0]',
        're.sub(r"model\\.", "", remedy)',
        'point.reason.split(" | ")',
        '"OOM" in describe_finding(each)',
        'assumption.description.lower().endswith("link")',
    ],
)
def test_the_check_finds_each_way_to_read_words(source):
    assert find_readers(source) == [1]


@pytest.mark.parametrize(
    "source",
    ['finding.kind == "assumed"', "findings.text()", "key in finding.overrides", "name in notes"],
)
def test_the_check_allows_decisions_by_fields(source):
    assert find_readers(source) == []


@pytest.mark.parametrize("package", ["simulator", "calibration"])
def test_no_code_outside_the_renderers_reads_words(package):
    readers = []
    for path in sorted((ROOT / package).rglob("*.py")):
        name = path.relative_to(ROOT).as_posix()
        if not name.startswith(RENDERERS) and name not in ERROR_REWORDERS:
            readers += [f"{name}:{line}" for line in find_readers(path.read_text("utf-8"))]
    assert readers == []
