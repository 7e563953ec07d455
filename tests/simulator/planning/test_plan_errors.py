"""Errors in a plan report the location, the key, the problem and a hint.

The files in `tests/malformed` carry their expected errors in comments that start with `#!`. Inputs
that cannot be stored in such a file are generated here.

In an expected error, `...` stands for any text. One file has the wording of each kind of message.
The others have the line, the key and the values that the message must name.
"""

import fnmatch
import re
from pathlib import Path
from typing import get_args

import pytest

from rehearsal.models.transformer_layers import transformer_shape
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.sections import value_types
from rehearsal.simulator.planning.sections.section_registry import SECTIONS, plan_keys
from rehearsal.simulator.planning.text import synonyms
from tests.paths import ROOT

MALFORMED_PLANS = sorted((ROOT / "tests" / "malformed").glob("*.toml"))
GPT_PLAN = ROOT / "plans" / "gpt-175b-512gpu.toml"


def error_lines(path: Path | str, overrides: tuple[str, ...] = ()) -> list[str]:
    with pytest.raises(PlanError) as exc_info:
        Plan.load(path, overrides)
    *lines, summary = str(exc_info.value).splitlines()
    plural = "s" * (len(lines) != 1)
    assert summary == f"{len(lines)} problem{plural} in {path}"
    return [line.removeprefix(f"{path}:") for line in lines]


def matches_expected_line(line: str, expected: str) -> bool:
    pattern = ".*".join(re.escape(part.strip()) for part in expected.split("..."))
    return bool(re.fullmatch(pattern, line))


@pytest.mark.parametrize("path", MALFORMED_PLANS, ids=lambda path: path.stem)
def test_malformed_plan_reports_location_and_hint(path):
    lines = path.read_text(encoding="utf-8").splitlines()
    expected = [comment.removeprefix("#! ") for comment in lines if comment.startswith("#! ")]
    actual = error_lines(path)
    assert len(actual) == len(expected), actual
    for line, expected_line in zip(actual, expected, strict=True):
        assert matches_expected_line(line, expected_line), f"\n{line}\n{expected_line}"


@pytest.mark.parametrize("path", MALFORMED_PLANS, ids=lambda path: path.stem)
def test_malformed_plan_exits_with_code_2(simulate, path):
    code, out, err = simulate(str(path))
    assert (code, out) == (2, "")
    assert err.startswith(f"{path}:")


def test_malformed_plan_folder_has_at_least_25_files():
    assert len(MALFORMED_PLANS) >= 25


@pytest.mark.parametrize("path", MALFORMED_PLANS, ids=lambda path: path.stem)
def test_error_messages_do_not_leak_python_internals(path):
    text = "\n".join(error_lines(path))
    for internal_term in ("Section", "pydantic", "Input should", "Extra inputs", "None"):
        assert internal_term not in text


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        (b"", ("1:1: file: is empty; a plan needs the tables [model], [batch] and [cluster]")),
        (
            b" \n\t\n",
            ("1:1: file: is empty; a plan needs the tables [model], [batch] and [cluster]"),
        ),
        (
            b"[model]\nname = \x00",
            "2:8: file: is not UTF-8 text in line 2; save it as UTF-8",
        ),
        (
            b"# caf\xe9\n",
            "1:6: file: is not UTF-8 text in line 1; save it as UTF-8",
        ),
        (
            b"\x7fELF\x02\x01\x01\x00",
            "1:8: file: is not UTF-8 text in line 1; save it as UTF-8",
        ),
        (b"#" * 10_000_001, "1:1: file: exceeds the size limit of 10 MB for a plan"),
        (b"[batch]\nmicro = " + b"9" * 5000, "2:9: syntax: a number has too many digits"),
        (
            b"[model]\nwidths = " + b"[" * 5000,
            "1:1: syntax: arrays or tables are nested too deeply",
        ),
    ],
    ids=[*("empty", "blank", "zero-byte", "latin-1", "binary", "huge"), *("digits", "nested")],
)
def test_empty_binary_and_oversized_files_are_rejected(tmp_path, content, expected):
    path = tmp_path / "plan.toml"
    path.write_bytes(content)
    assert error_lines(path) == [expected]


def test_missing_file_suggests_the_closest_plan(tmp_path):
    (tmp_path / "gpt-175b.toml").touch()
    errors = error_lines(tmp_path / "gpt-157b.toml")
    closest = tmp_path / "gpt-175b.toml"
    assert errors == [f"1:1: file: does not exist; did you mean '{closest}'?"]


def test_invalid_parent_directory_is_reported_as_a_missing_file(tmp_path):
    (tmp_path / "file").touch()
    for path in (tmp_path / "no" / "plan.toml", tmp_path / "file" / "plan.toml"):
        assert error_lines(path) == ["1:1: file: does not exist"]


def test_directory_argument_lists_the_plans_in_it(tmp_path):
    (tmp_path / "a.toml").touch()
    hint = "choose a file in it: a.toml"
    assert error_lines(tmp_path) == [f"1:1: file: is a directory, not a plan; {hint}"]


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (
            PermissionError(13, "Permission denied"),
            "1:1: file: permission denied; check the file's permissions",
        ),
        (OSError(5, "Input/output error"), "1:1: file: cannot be read: Input/output error"),
    ],
    ids=["permission", "device"],
)
def test_unreadable_file_reports_the_os_error(monkeypatch, error, expected):
    def failing_open(*_, **__):
        raise error

    monkeypatch.setattr(Path, "open", failing_open)  # root may read everything
    assert error_lines("plan.toml") == [expected]


def test_overlong_plan_file_name_raises_a_file_name_too_long_error():
    assert error_lines("x" * 5000) == ["1:1: file: cannot be read: File name too long"]


@pytest.mark.parametrize(
    ("override", "expected"),
    [
        (
            "parallelism.tensr=4",
            "--set parallelism.tensr=4: unknown key 'tensr'; did you mean 'tensor'? *",
        ),
        (
            "parallelism.tensor=7",
            (
                "--set parallelism.tensor=7: parallelism.data: the GPU count * is not "
                "divisible by TP 7 x PP 8 = 56 *; try tensor = 8"
            ),
        ),
        (
            "cluster.network.bandwidth=25 GB",
            "--set cluster.network.bandwidth=25 GB: '25 GB' is a data size; *",
        ),
        (
            'parallelism.layers=[{ match = "*", recompute = "no" }]',
            "--set parallelism.layers=*: parallelism.layers[[]0].recompute: unknown *",
        ),
        ("modl.name=x", "--set modl.name=x: modl: unknown key 'modl'; did you *"),
        ("training=8", "--set training=8: expected a table, got 8; its keys *"),
        ("parallelism=8", "--set parallelism=8: unknown kind of parallelism 8; allowed: data, *"),
        (
            "cluster.device.name=x",
            "--set cluster.device.name=x: 'cluster.device' holds a value, not a table",
        ),
        ("batch.global=", "--set batch.global=: is missing; add global = 1536"),
        ("batch.micro=1\nx=2", "--set batch.micro=1*"),
        ("parallelism..tensor=8", "--set parallelism..tensor=8: *unknown key ''*"),
    ],
)
def test_invalid_override_error_quotes_the_set_argument_that_caused_it(override, expected):
    with pytest.raises(PlanError) as exc_info:
        Plan.load(GPT_PLAN, [override])
    assert fnmatch.fnmatchcase(exc_info.value.faults[0].format(), expected), exc_info.value


def test_override_without_a_value_is_rejected():
    with pytest.raises(PlanError, match="form KEY=VALUE; for example"):
        Plan.load(GPT_PLAN, ["parallelism.tensor"])


def test_from_mapping_errors_have_keys_but_no_line_numbers():
    keys = "global, micro, balance, max_tokens, mean_length, length_deviation, padding"
    keys += ", attends_across_samples, evaluation"
    with pytest.raises(PlanError) as exc_info:
        Plan.from_mapping({"model": {"name": "gpt2"}, "batch": 3})
    assert str(exc_info.value).splitlines() == [
        f"batch: expected a table, got 3; its keys are: {keys}",
        (
            "cluster: the table is missing; add [cluster] with device = "
            '"a100-sxm4-80gb", nodes and gpus_per_node'
        ),
        "2 problems in the plan",
    ]


def test_pyproject_toml_is_not_suggested_as_a_plan(tmp_path):
    (tmp_path / "pyproject.toml").touch()
    (tmp_path / "gpt.toml").touch()
    (error_line,) = error_lines(tmp_path / "resnet.toml")
    assert error_line.endswith("does not exist; plans in that directory: gpt.toml")


def test_plan_replace_error_names_the_invalid_override():
    with pytest.raises(PlanError, match=r"override batch\.micro='two': expected an"):
        Plan.load(GPT_PLAN).replace({"batch.micro": "two"})


def test_key_synonyms_are_unique_and_refer_to_existing_keys():
    known_keys = {*plan_keys(), *SECTIONS}
    assert set(synonyms.KEY_SYNONYMS) <= known_keys
    synonym_names = [name for names in synonyms.KEY_SYNONYMS.values() for name in names]
    assert len(set(synonym_names)) == len(synonym_names)
    assert not set(synonym_names) & set(synonyms.ADVICE_BY_OPTION)
    names = {key.rpartition(".")[2] for key in known_keys if ".slowdowns." not in key}
    assert names & set(synonym_names) == {"network"}


def test_value_synonyms_refer_to_existing_values():
    literal_types = {
        "precision": value_types.Precision,
        "optimizer": value_types.Optimizer,
        "schedule": value_types.Schedule,
        "recompute": value_types.Recompute,
        "attention": transformer_shape.AttentionKind,
        "context_method": value_types.ContextMethod,
    }
    for name, literal_type in literal_types.items():
        values = synonyms.VALUE_SYNONYMS[name]
        assert set(values.values()) <= set(get_args(literal_type))
        assert not set(values) & set(get_args(literal_type))


@pytest.mark.parametrize(
    ("override", "expected_hint"),
    [
        ("cluster.fabric=NVLink", "did you mean 'nvlink-3'?"),
        ("synchronization.scheme=ddp", "did you mean 'all-reduce'?"),
    ],
)
def test_unknown_fabric_or_scheme_error_suggests_the_intended_value(override, expected_hint):
    (line,) = error_lines(GPT_PLAN, (override,))
    assert expected_hint in line
