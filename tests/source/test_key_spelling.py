"""People read each plan key under one name, while programs keep the names that they parse."""

import json
import re
import tomllib

import pytest

from rehearsal import Plan, catalog
from rehearsal.simulator.cli import main
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.key_names import USUAL_NAMES, usual_key, usual_name
from rehearsal.simulator.planning.tables.key_aliases import ALIASES, key_and_aliases
from tests.paths import ROOT

EXAMPLE = ROOT / "plans" / "llama3-70b-64gpu.toml"
STORED_NAMES = "|".join(key.rpartition(".")[2] for key in USUAL_NAMES)
OTHER_NAMES = "|".join(
    spelling.rpartition(".")[2]
    for key in ALIASES
    for spelling in key_and_aliases(key)
    if spelling != usual_key(key)
)
STORED_NAME = re.compile(rf"\b(?:{STORED_NAMES})\b")
# Aliases such as `gpu` are also plain words, so they count only where they are given a value.
ASSIGNED_ALIAS = re.compile(rf'(?<![\w/-])(?:{OTHER_NAMES})(?: ?=|":)')


def test_usual_names_are_accepted_as_aliases():
    assert all(name in ALIASES[key] for key, name in USUAL_NAMES.items())


@pytest.mark.parametrize("pattern", ["*.md", "docs/*.md", "plans/*.toml"])
def test_manual_and_shipped_plans_use_only_the_usual_names(pattern):
    for path in ROOT.glob(pattern):
        text = re.sub(r"Stored name: `\w+`", "", path.read_text("utf-8"))
        assert STORED_NAME.findall(text) + ASSIGNED_ALIAS.findall(text) == [], path.name


def test_schema_refers_from_every_other_name_to_the_usual_one():
    schema = json.loads((ROOT / "plans" / "plan.schema.json").read_text("utf-8"))
    targets = re.findall(r'"Alias of (\w+)\."', json.dumps(schema))
    assert set(targets) == set(map(usual_name, ALIASES))


def test_errors_show_the_usual_name_and_keep_the_canonical_key():
    issue = PlanIssue("model.adapter_rank", "cannot be exported")
    assert issue.format() == "model.lora_rank: cannot be exported"
    assert issue.key == "model.adapter_rank"


def test_plan_displays_the_usual_name_and_dumps_the_stored_one():
    plan = Plan.load(EXAMPLE).replace(devices_per_node=4)
    assert tomllib.loads(str(plan))["cluster"]["gpus_per_node"] == 4
    assert tomllib.loads(plan.dump())["cluster"]["devices_per_node"] == 4


def test_json_of_the_topologies_keeps_the_stored_names():
    assert "adapters_on = switch" in json.dumps(catalog("topologies").to_json())


@pytest.mark.parametrize(
    "command",
    [
        "plan.toml --explain",
        "list topologies",
        "compare plan.toml other.toml",
        "scale plan.toml --over gpus_per_node=4,8 --fresh",
    ],
)
def test_commands_print_only_the_usual_names(command, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    plan = Plan(model="gpt2", global_=64, micro=1, device="h100", nodes=2, gpus_per_node=8)
    plan.save("plan.toml")
    plan.replace(gpus_per_node=4, nics_per_node=1, lora_rank=8).save("other.toml")
    with pytest.raises(SystemExit, match="0"):
        main(command.split())
    output = "".join(capsys.readouterr())
    assert ("GPUs per node" if command.startswith("scale") else "_per_node") in output
    assert STORED_NAME.findall(output) == []
