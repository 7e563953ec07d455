"""The JSON Schema agrees with the plan loader, as far as a schema can."""

import json
import tomllib
from pathlib import Path

import jsonschema
import pytest

from rehearsal.simulator.cli.command_io import load_plan
from rehearsal.simulator.cli.plan_json_schema import json_schema
from rehearsal.simulator.cli.plan_key_reference import key_reference
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.sections.section_registry import (
    ARRAY_TABLES,
    SECTIONS,
    plan_keys,
    table_keys,
)
from tests.golden.hints import REGENERATE_HINT
from tests.paths import ROOT

PLANS = sorted((ROOT / "plans").glob("*.toml"))
MALFORMED = sorted((ROOT / "tests" / "malformed").glob("*.toml"))

# Each key of these plans is valid by itself; only the loader checks combinations.
SCHEMA_VALID_MALFORMED_PLANS = {
    *("peers-on-a-graph", "peers-of-a-tpu", "peers-of-a-processor"),
    *("launches-of-a-graph", "servers-beside-cross-traffic"),
    "gossip-beside-steps-twice",
    "padding-mask-of-gpt",
    *("compression", "compression-of-servers", "compression-of-factors"),
    "compression-of-uneven-nodes",
    "workers-on-shared-machines",
    *("portions-of-a-batch", "threads-without-a-common-memory", "threads-of-a-batch"),
    *("threads-of-several-memories", "threads-without-cores", "servers-that-multiply"),
    *("keys-of-other-schemes", "fragments-of-few-layers"),
    *("groups-of-some-workers", "means-between-no-groups"),
    *("quorum-of-more-than-all", "neighbours-and-servers", "neighbours-of-a-centre"),
    *("device-file-missing", "device-file-is-a-plan", "node-file-missing"),
    "batch-not-whole",
    "order-of-divided-tokens",
    "blocks-against-chunks",
    "blocks-far-from-whole",
    "blocks-not-whole",
    "context-against-tokens",
    "context-of-images",
    "context-of-stored-scores",
    "dimensions-of-an-image-model",
    "expert-parallel-without-experts",
    "experts-against-devices",
    "family-without-dimensions",
    "fixed-point-in-part",
    "fixed-point-of-few-bits",
    "heads-against-hidden",
    "interleaved-faults",
    "kv-heads-against-heads",
    "library-against-splits",
    "layers-all",
    "layers-choices-of-neurons",
    "layers-not-dense",
    "layers-not-divided",
    "layers-not-last",
    "layers-of-no-name",
    "layers-split-twice",
    "layers-that-differ",
    "missing-network",
    "neighbours-against-experts",
    "nodes-of-no-neighbours",
    "pairs-of-one-pipeline",
    "precision-by-default",
    "precision-of-device",
    *("run-faults", "run-without-length"),
    "replicas-not-whole",
    "scales-of-no-fp8",
    *("scatter-sends-under-torch", "scatter-sends-with-sequence"),
    "selective-without-attention",
    "sequence-against-tensor",
    "sequence-without-tensor",
    "sharding-formats",
    "sharding-keys",
    "sharding-of-experts",
    "tensor-against-heads",
    "tensor-against-key-value-heads",
    "tensor-of-few-places",
    "tensor-of-image-model",
    "too-many-devices",
    "too-many-microbatches",
    "virtual-stages-without-interleaving",
    "vocabulary-not-padded",
    "whole-experts-against-tensor",
    "whole-experts-in-part",
    # Models
    "experts-of-another-kind",
    "model-file-is-a-plan",
    "model-file-missing",
    "model-file-without-length",
    "top-k-above-experts",
    # Networks
    "async-tensor-without-sequence",
    "background-faults",
    "background-of-a-faulty-plan",
    "background-on-a-switch",
    "background-on-one-node",
    "background-overlaps",
    "background-too-large",
    "background-without-end",
    "cable-that-is-none",
    "degree-too-large",
    "dragonfly-missing",
    "fat-tree-against-nodes",
    "file-missing",
    "hypercube-against-nodes",
    "leaves-against-nodes",
    "node-cube-of-four",
    "node-on-rails",
    "node-parameters",
    "node-without-pcie",
    "odd-fat-tree",
    "operators-of-convolutions",
    "parameter-missing-random-regular",
    "parameter-of-a-family-on-a-switch",
    "parameter-of-another-family",
    "parameters-missing",
    "probability-and-degree",
    "random-not-connected",
    "ring-order-not-whole",
    "routing-without-a-grid",
    "routing-without-tiers",
    "too-large-a-graph",
    "torus-against-nodes",
    "wheel-too-small",
    "whole-layers",
    "chosen-blocks",
    "chosen-blocks-of-no-name",
    "layer-states",
    "sharding-keys-without-zero",
    "layer-tokens",
}


def is_valid_toml(path: Path) -> bool:
    try:
        tomllib.loads(path.read_text(encoding="utf-8"))
    except tomllib.TOMLDecodeError:
        return False
    return True


@pytest.fixture(scope="module")
def validator() -> jsonschema.Draft202012Validator:
    schema = json_schema()
    jsonschema.Draft202012Validator.check_schema(schema)
    return jsonschema.Draft202012Validator(schema)


@pytest.mark.parametrize("path", PLANS, ids=lambda path: path.stem)
def test_shipped_plans_are_valid_as_written_and_as_dumped(validator, path):
    validator.validate(tomllib.loads(path.read_text(encoding="utf-8")))
    validator.validate(tomllib.loads(load_plan(str(path), ()).dump()))


@pytest.mark.parametrize(
    "path", [path for path in MALFORMED if is_valid_toml(path)], ids=lambda path: path.stem
)
def test_schema_rejects_structurally_malformed_plans(validator, path):
    content = tomllib.loads(path.read_text(encoding="utf-8"))
    assert validator.is_valid(content) == (path.stem in SCHEMA_VALID_MALFORMED_PLANS)


def test_every_key_has_a_description():
    schema = json_schema()
    section_schemas = [schema, *schema["$defs"].values()]
    has_description = {
        key: "description" in value or "$ref" in value
        for section_schema in section_schemas
        for key, value in section_schema["properties"].items()
    }
    assert all(has_description.values()), has_description
    assert len(has_description) >= len({key.rpartition(".")[2] for key in plan_keys()})


def test_schema_enumerates_preset_names_and_gives_quantities_a_regex():
    defs = json_schema()["$defs"]
    assert "gpt3-175b" in defs["ModelSection"]["properties"]["name"]["anyOf"][0]["enum"]
    catalogue_name, file = defs["ClusterSection"]["properties"]["device"]["anyOf"]
    assert "a100-sxm4-80gb" in catalogue_name["enum"]
    assert file == {"pattern": r"\.toml$"}
    assert "infiniband-hdr" in defs["NetworkSection"]["properties"]["link"]["enum"]
    assert "pattern" in defs["NetworkSection"]["properties"]["bandwidth"]


@pytest.mark.parametrize(
    ("key", "text", "is_valid"),
    [
        ("bandwidth", "200 Gbit/s", True),
        ("bandwidth", "25GB/s", True),
        ("bandwidth", "25 GiB/s", True),
        ("bandwidth", "100 Gbps", True),
        ("bandwidth", "25 GB", False),
        ("bandwidth", "25", False),
        ("latency", "1.5 us", True),
        ("latency", "2e-6 s", True),
        ("latency", "5 Gbit/s", False),
    ],
)
def test_schema_regexes_accept_only_quantities_with_the_right_unit(validator, key, text, is_valid):
    content = tomllib.loads((ROOT / "plans" / "gpt-175b-512gpu.toml").read_text(encoding="utf-8"))
    content["cluster"]["network"][key] = text
    assert validator.is_valid(content) == is_valid
    if is_valid:
        Plan.from_mapping(content)


def test_committed_schema_is_up_to_date() -> None:
    committed = (ROOT / "plans" / "plan.schema.json").read_text("utf-8")
    assert json_schema() == json.loads(committed), REGENERATE_HINT


def test_committed_key_reference_is_up_to_date() -> None:
    committed = (ROOT / "docs" / "plan-keys.md").read_text("utf-8")
    assert key_reference() == committed, REGENERATE_HINT


def test_plan_key_reference_page_has_a_table_row_for_each_key() -> None:
    sections = dict(
        section.split("\n", 1) for section in key_reference().split("\n## ") if "|" in section
    )
    for section_name in SECTIONS:
        heading = f"`[[{section_name}]]`" if section_name in ARRAY_TABLES else f"`[{section_name}]`"
        lines = sections[heading].splitlines()
        key_rows = [line for line in lines if line.startswith("| `")]
        keys = [key for key in table_keys(section_name) if f"{section_name}.{key}" not in SECTIONS]
        assert [row.split("`")[1] for row in key_rows] == keys
        # An unescaped `|` in a cell would start a new cell.
        assert all(row.replace("\\|", "").count("|") == 5 for row in key_rows)
