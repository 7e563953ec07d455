"""Each plan key has one name, in the manual, the code and all output."""

import json
import re
import tomllib

import pytest

from rehearsal import Plan, catalog
from rehearsal.simulator.cli import main
from rehearsal.simulator.key_aliases import ALIASES
from tests.paths import ROOT

NAMES_IN_OLD_FILES = {
    "model.lora_rank": "adapter_rank",
    "model.lora_targets": "adapter_matrices",
    "model.head_dim": "head_width",
    "model.q_lora_rank": "query_rank",
    "model.kv_lora_rank": "kv_rank",
    "model.qk_nope_head_dim": "plain_width",
    "model.qk_rope_head_dim": "rotary_width",
    "model.v_head_dim": "value_width",
    "parallelism.distribute_saved_activations": "recompute_divided",
    "training.amax_reduction_group": "scale_group",
    "cluster.gpus_per_node": "devices_per_node",
    "cluster.nvls": "switch_sums",
    "cluster.node.nics_on": "adapters_on",
    "cluster.network.nics_per_node": "adapters_per_node",
}
OLD_NAME = re.compile("|".join(NAMES_IN_OLD_FILES.values()))
ALL_ALIASES = "|".join(alias for aliases in ALIASES.values() for alias in aliases)
# Aliases such as `gpu` are also plain words, so they count only where they are given a value.
ASSIGNED_ALIAS = re.compile(rf'(?<![\w/-])(?:{ALL_ALIASES})(?: ?=|":)')


def test_names_in_old_files_are_aliases():
    assert all(name in ALIASES[key] for key, name in NAMES_IN_OLD_FILES.items())


@pytest.mark.parametrize("pattern", ["*.md", "docs/*.md", "plans/*.toml"])
def test_manual_and_shipped_plans_use_no_alias(pattern):
    for path in ROOT.glob(pattern):
        text = path.read_text("utf-8")
        assert ASSIGNED_ALIAS.findall(text) == [], path.name
        if path.name not in {"CHANGELOG.md", "plan-keys.md"}:
            assert OLD_NAME.findall(text) == [], path.name


def test_schema_refers_from_every_alias_to_its_key():
    schema = json.loads((ROOT / "plans" / "plan.schema.json").read_text("utf-8"))
    targets = re.findall(r'"Alias of (\w+)\."', json.dumps(schema))
    assert set(targets) == {key.rpartition(".")[2] for key in ALIASES}


def test_plan_with_old_names_is_written_with_the_manuals():
    plan = Plan(model="gpt2", adapter_rank=8, global_=64, device="h100", devices_per_node=4)
    assert (plan.cluster.gpus_per_node, plan.model.lora_rank) == (4, 8)
    for text in (str(plan), plan.dump()):
        assert tomllib.loads(text)["cluster"]["gpus_per_node"] == 4
        assert OLD_NAME.findall(text) == []


def test_json_of_the_topologies_has_the_manuals_names():
    assert "nics_on = switch" in json.dumps(catalog("topologies").to_json())


@pytest.mark.parametrize(
    "command",
    [
        "plan.toml --explain",
        "other.toml --json",
        "list topologies",
        "compare plan.toml other.toml",
        "compare plan.toml other.toml --json",
        "scale plan.toml --over gpus_per_node=4,8 --fresh",
        "scale plan.toml --over devices_per_node=4,8 --fresh --json",
    ],
)
def test_commands_print_no_old_name(command, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    plan = Plan(model="gpt2", global_=64, micro=1, device="h100", nodes=2, gpus_per_node=8)
    plan.save("plan.toml")
    plan.replace(gpus_per_node=4, nics_per_node=1, lora_rank=8).save("other.toml")
    with pytest.raises(SystemExit, match="0"):
        main(command.split())
    output = "".join(capsys.readouterr())
    assert re.search("[ _]per[ _]node", output)
    assert OLD_NAME.findall(output) == []
