"""Aliases of plan keys, and the suggestions for misspelled keys and names."""

import tomllib

import jsonschema
import pytest

from rehearsal import Plan, scale, simulate
from rehearsal.parsing.name_matching import suggest_names
from rehearsal.simulator.cli.plan_json_schema import json_schema
from rehearsal.simulator.cli.plan_key_reference import key_reference
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.key_aliases import ALIASES, resolve_aliases
from rehearsal.simulator.planning.sections.section_registry import plan_keys
from tests.paths import ROOT

H100 = ROOT / "topologies/catalogue/devices/h100-sxm5-80gb.toml"
PLAN_WITH_ALIASES = """\
[model]
name = "llama3-8b"
seq_len = 4096
lora_rank = 16
[batch]
global_batch_size = 64
micro_batch_size = 1
[parallelism]
tensor_parallel_size = 2
zero_stage = 1
activation_checkpointing = true
[cluster]
gpu = "h100"
num_nodes = 2
devices_per_node = 8
switch_sums = false
[cluster.network]
link = "infiniband-ndr"
adapters_per_node = 4
"""
PLAN_WITH_CANONICAL_KEYS = {
    "model": {"name": "llama3-8b", "sequence_length": 4096, "lora_rank": 16},
    "batch": {"global": 64, "micro": 1},
    "parallelism": {"tensor": 2, "zero": 1, "recompute": "full"},
    "cluster": {
        "device": "h100",
        "nodes": 2,
        "gpus_per_node": 8,
        "nvls": False,
        "network": {"link": "infiniband-ndr", "nics_per_node": 4},
    },
}


@pytest.fixture
def load(tmp_path):
    def load_text(text=PLAN_WITH_ALIASES, *overrides):
        path = tmp_path / "plan.toml"
        path.write_text(text)
        return Plan.load(path, overrides)

    return load_text


def single_issue(call, *arguments):
    with pytest.raises(PlanError) as exc_info:
        call(*arguments)
    (issue,) = exc_info.value.faults
    return issue


def test_aliases_are_unique_and_shadow_no_key():
    aliases_by_key = dict(ALIASES)
    for name in ("device", "nodes"):  # a group has no short keys, so it can repeat these
        assert aliases_by_key.pop(f"cluster.groups.{name}") == ALIASES[f"cluster.{name}"]
    assert set(aliases_by_key) <= set(plan_keys())
    names = [alias for aliases in aliases_by_key.values() for alias in aliases]
    assert len(set(names)) == len(names)
    assert not set(names) & {key.rpartition(".")[2] for key in plan_keys()}
    page = key_reference()
    assert all(f"`{name}`" in page for name in names)


def test_dumps_and_hashes_use_canonical_keys(load):
    expected = Plan.from_mapping(PLAN_WITH_CANONICAL_KEYS)
    for plan in (load(), Plan.from_mapping(tomllib.loads(PLAN_WITH_ALIASES))):
        assert plan == expected
        assert plan.dump() == expected.dump()
        assert plan.content_hash == expected.content_hash


def test_override_replaces_a_plan_key_whichever_alias_either_uses(load):
    expected = Plan.from_mapping(PLAN_WITH_CANONICAL_KEYS, {"parallelism.tensor": 4})
    assert load(PLAN_WITH_ALIASES, "parallelism.tensor=4") == expected
    assert load(PLAN_WITH_ALIASES, "parallelism.tp=4") == expected
    assert load().replace({"parallelism.tp": 4}) == expected
    assert load().replace(tensor_parallel_size=4) == expected
    assert load().replace({"parallelism": {"tp": 4}}).parallelism.tensor == 4
    assert load().replace(lora_rank=None).model.lora_rank is None
    assert load().replace(gradient_checkpointing=False).parallelism.recompute == "none"


@pytest.mark.parametrize(
    ("key", "is_written"),
    [
        ("cluster.gpus_per_node", True),
        ("cluster.devices_per_node", True),
        ("model.lora_rank", True),
        ("parallelism.tp", True),
        ("tp", True),
        ("batch.global", True),
        ("global_", True),
        ("nics_per_node", True),
        ("parallelism.pp", False),
        ("gpus", False),
        ("run.prices.h100", False),
    ],
)
def test_is_written_takes_every_name_of_a_key(load, key, is_written):
    assert load().is_written(key) is is_written


def test_aliases_are_resolved_once_for_a_report(load, monkeypatch):
    tables = []

    def record(content):
        tables.append(content)
        return resolve_aliases(content)

    monkeypatch.setattr("rehearsal.simulator.planning.plan_file.resolve_aliases", record)
    assert "step time" in simulate(load().replace(tp=4)).text()
    assert len(tables) == 1


def test_sweeps_accept_aliases(load):
    scaling = scale(load(), {"cluster.num_nodes": [2]})
    assert scaling.keys == ("cluster.nodes",)
    duplicate_keys = {"cluster.num_nodes": [2], "cluster.nodes": [4]}
    assert single_issue(scale, load(), duplicate_keys).key == "cluster.nodes"


@pytest.mark.parametrize("second_name", ["sequence_length", "seq_length"])
def test_key_under_two_names_is_an_error_that_cites_both_lines(load, second_name):
    issue = single_issue(load, PLAN_WITH_ALIASES.replace("lora_rank = 16", f"{second_name} = 2048"))
    other_line = {3: 4, 4: 3}[issue.line]
    assert f"on line {other_line})" in issue.problem


def test_overriding_one_key_under_two_aliases_is_an_error(load):
    issue = single_issue(load, PLAN_WITH_ALIASES, "parallelism.tp=4", "parallelism.tensor=8")
    assert "parallelism.tp=4" in issue.format()
    assert "parallelism.tensor=8" in issue.format()


@pytest.mark.parametrize(
    ("old", "new", "line"), [("seq_len = 4096", "seq_len = 0", 3), ("size = 64", "size = 63", 6)]
)
def test_errors_point_at_the_line_of_the_alias(load, old, new, line):
    assert single_issue(load, PLAN_WITH_ALIASES.replace(old, new)).line == line


def test_device_file_named_by_an_alias_is_relative_to_the_plan(load, tmp_path):
    (tmp_path / "mine.toml").write_bytes(H100.read_bytes())
    plan = load(PLAN_WITH_ALIASES.replace('"h100"', '"mine.toml"'))
    assert plan.cluster.device == str(tmp_path / "mine.toml")


def test_json_schema_accepts_aliases_but_not_two_names_for_one_key():
    is_valid = jsonschema.Draft202012Validator(json_schema()).is_valid
    assert is_valid(tomllib.loads(PLAN_WITH_ALIASES))
    for old, new in [
        ("lora_rank = 16", "sequence_length = 16"),
        ("lora_rank = 16", "lora_rank = 0"),
        ('gpu = "h100"', ""),
    ]:
        assert not is_valid(tomllib.loads(PLAN_WITH_ALIASES.replace(old, new)))


@pytest.mark.parametrize(
    ("change", "expected", "misleading"),
    [
        ("training.compile=true", 'model.kernels = "compiled"', "copies"),
        ("cluster.world_size=16", "did you mean 'gpus'", "did you mean 'nodes'"),
        ("batch.tokens=4000000", "model.sequence_length", "[run]"),
        ("training.lora_rank=8", "[model]", "q_lora_rank"),
        ("model.lora_variant=1", "allowed", "did you mean"),
        ("model.rope_theta=10000", "allowed", "did you mean"),
        ("training.profile_steps=3", "allowed", "did you mean"),
        ("cluster.gpus_per_nod=8", "'gpus_per_node'", "devices_per_node"),
        ("model.name=opt-31b", "simulate list models", "coates"),
    ],
)
def test_unknown_key_errors_suggest_the_relevant_key_and_no_unrelated_one(
    load, change, expected, misleading
):
    text = single_issue(load, PLAN_WITH_ALIASES, change).format()
    assert expected in text
    assert misleading not in text


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        *(("a10", []), ("t4", []), ("opt-30b", []), ("llama3-9b", [])),
        *(("lama3-8b", ["llama3-8b"]), ("A100", ["a100-80gb"])),
    ],
)
def test_name_suggestions_never_propose_a_different_gpu_or_model_size(name, expected):
    names = ["k10", "l4", "a100-80gb", "coates-3b", "gpt-30b", "llama3-8b"]
    assert suggest_names(name, names) == expected


def test_an_error_in_a_python_request_has_no_line_number(load):
    with pytest.raises(PlanError, match=r"^tp_size: unknown key"):
        load().replace(tp_size=2)
