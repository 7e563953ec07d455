"""A written key changes the prediction or gets a note, and never both.

`python -m tests.laws.test_unused_keys` tries every key on every job.
"""

import json
import random
import sys
import tomllib
from functools import cache

import pytest

from rehearsal import Plan, RehearsalError, simulate
from rehearsal.simulator.cli import main
from rehearsal.simulator.planning.tables.index import SECTIONS, plan_keys
from rehearsal.simulator.prediction import unused_keys as module
from rehearsal.simulator.prediction.unused_keys import unused_keys

GPT = {"family": "gpt", "layers": 4, "hidden": 256, "heads": 4}
GPT |= {"sequence_length": 256, "vocabulary": 1024}
LLAMA = {**GPT, "family": "llama", "feed_forward": 512}
TWO_NODES = {"nodes": 2, "devices_per_node": 2, "network": {"link": "roce-100"}}
JOBS = {
    "one device": {"model": GPT, "cluster": {}},
    "one node": {"model": LLAMA, "cluster": {"devices_per_node": 4}},
    "nodes of one": {"model": GPT, "cluster": {**TWO_NODES, "devices_per_node": 1}},
    "tensor": {"model": GPT, "parallelism": {"tensor": 2, "sequence": True}},
    "pipeline": {"model": GPT, "parallelism": {"pipeline": 2, "recompute": "full"}},
    "3d": {"model": LLAMA, "parallelism": {"pipeline": 2, "tensor": 2}},
    "context": {"model": LLAMA, "parallelism": {"context": 2, "zero": 1}},
    "experts": {"model": {**LLAMA, "experts": 4, "top_k": 2}, "parallelism": {"expert": 2}},
    "fsdp": {"model": LLAMA, "training": {"library": "fsdp"}, "run": {"steps": 1e5}},
    "convolutions": {"model": {"name": "alexnet"}},
    "mlp": {"model": {"family": "mlp", "widths": [64, 64, 8]}},
    "servers": {"model": GPT, "synchronization": {"scheme": "parameter-server"}},
    "local": {"model": GPT, "synchronization": {"scheme": "local-sgd", "period": 2}},
    "ring": {
        "model": GPT,
        "cluster": {"nodes": 4, "network": {"link": "roce-100", "topology": "ring"}},
    },
}
NAMES = {
    "cluster.device": ["a100-sxm4-80gb"],
    "cluster.fabric": ["nvlink-2"],
    "cluster.nvlink_domain": [2, 4],
    "parallelism.recompute_modules": [["layernorm"], ["mlp"]],
    "cluster.profile": ["generic"],
    "cluster.network.link": ["ethernet-25"],
    "run.region": ["france"],
}
QUANTITIES = ["3 MB", "7 Gbit/s", "90 us", "3 h", "300 W", "56 g"]
TRAINING_KEYS = [
    key
    for key in plan_keys()
    if key.partition(".")[0] in Plan.model_fields.keys() - {"expect"} and "." in key
]


@cache
def job(name):
    tables = {"batch": {"global": 16, "micro": 2}, "cluster": TWO_NODES, **JOBS[name]}
    return Plan.from_mapping(tables, {"cluster.device": "h100-sxm5-80gb"})


def figures(plan):
    found = simulate(plan).to_json()
    del found["provenance"]
    return json.loads(json.dumps(found), parse_float=lambda x: f"{float(x):.9g}")


@cache
def own_figures(name):
    return figures(job(name))


def value_in(plan, key):
    value = plan.model_dump(by_alias=True)
    for part in key.split("."):
        value = (value or {}).get(part)
    return value


def field_of(key):
    table, _, name = key.rpartition(".")
    fields = SECTIONS[table].model_fields
    return next(f for n, f in fields.items() if (f.alias or n) == name)


def values_for(key):
    """Values that the schema allows for a key, or that may be of its type."""
    if choices := module._choices(field_of(key).annotation):
        return choices
    return NAMES.get(key) or [2, 3, 0.5, *QUANTITIES]


def violation(name, key, rng):
    """What is wrong with the notes on one valid change of a key; None if untestable."""
    values = [each for each in values_for(key) if each != field_of(key).default]
    rng.shuffle(values)
    for value in values:
        try:
            plan = job(name).replace({key: value})
            if value_in(plan, key) == value_in(job(name), key):
                continue
            is_same = figures(plan) == own_figures(name)
        except RehearsalError:
            continue
        reason = unused_keys(plan).get(key)
        if reason and not is_same and not job(name).is_written(key):
            return f"{name}: {key} = {value} has an effect, but: {reason}"
        if is_same and not reason and not any_has_effect(name, key):
            return f"{name}: {key} = {value} has no effect and no note"
        return ""
    return None


def any_has_effect(name, key):
    """Whether a key without a default only restated the value that is derived."""
    if value_in(job(name), key) not in (None, "auto") and not job(name).is_written(key):
        return False
    for value in values_for(key):
        try:
            if figures(job(name).replace({key: value})) != own_figures(name):
                return True
        except RehearsalError:
            continue
    return False


@pytest.mark.parametrize("name", JOBS)
def test_a_key_changes_the_prediction_or_gets_a_note(name):
    rng = random.Random(name)
    found = [violation(name, key, rng) for key in rng.sample(TRAINING_KEYS, 25)]
    assert [each for each in found if each] == []
    assert found.count("") >= 3


def test_the_tables_name_keys_of_the_schema():
    tables = [module._ALWAYS_USED, *(each.keys for each in module._REQUIREMENTS)]
    named = {f"{t}.{n}" for keys in tables for t in keys for n in keys[t].split()}
    assert named <= set(plan_keys())


IDLE = """
[model]
name = "gpt2"
[batch]
global = 64
micro = 4
[cluster]
device = "a100-sxm4-80gb"
nodes = 4
devices_per_node = 4
[parallelism]
overlap_tensor = true
context_method = "all-gather"
context_balanced = false
balance = "time"
overlap_sends = true
scatter_sends = false
memory_limit = 2.0
[training]
autocast = true
dispatch_precision = "fp8"
history = 4
convolution = "fft"
channels_last = false
post_validation = true
"""


def printed_notes(path, capsys):
    with pytest.raises(SystemExit) as end:
        main([str(path), "--json"])
    assert not end.value.code
    out, err = capsys.readouterr()
    return json.loads(out)["notes"], err


def test_the_command_notes_each_unused_key(tmp_path, capsys):
    path = tmp_path / "plan.toml"
    path.write_text(IDLE)
    tables = tomllib.loads(IDLE)
    keys = {f"{t}.{key}" for t in ("parallelism", "training") for key in tables[t]}

    notes, err = printed_notes(path, capsys)

    assert {note.split()[0] for note in notes if "has no effect" in note} == keys
    assert all(note in err for note in notes)
    assert simulate(path).notes == notes


@pytest.mark.parametrize(
    "table",
    [
        '[collective]\npattern = "all-reduce"\nsize = "25 MB"\ncalls = 2',
        (
            "[similarity_search]\nvectors = 1e6\ndimension = 64\ncode_bytes = 8\n"
            "cells = 1024\nprobes = 4\nbatch = 100"
        ),
    ],
)
def test_plans_that_train_nothing_get_notes_too(table, tmp_path, capsys):
    path = tmp_path / "plan.toml"
    cluster = '[cluster]\ndevice = "a100"\ndevices_per_node = 4\nread_rate = 5.0'
    path.write_text(f"{table}\n{cluster}")

    notes, err = printed_notes(path, capsys)

    (note,) = notes
    assert note.startswith("cluster.read_rate has no effect")
    assert note in err


def test_a_large_graph_is_tried_on_a_switch():
    plan = job("ring").replace(nodes=128, global_=256, autocast=True, offload=False)
    assert list(unused_keys(plan)) == ["training.autocast"]


def test_an_entry_of_an_array_without_effect_is_noted():
    plan = job("tensor").replace({"parallelism.layers": [{"match": "*", "recompute": "none"}]})
    assert list(unused_keys(plan)) == ["parallelism.layers[0]"]


def test_defaults_and_derived_values_get_no_note():
    plan = job("tensor").replace(data=2, attention="materialized", fabric="nvlink-4")
    assert unused_keys(Plan.from_mapping(tomllib.loads(plan.dump()))) == {}


if __name__ == "__main__":
    for each_job in JOBS:
        for each_key in TRAINING_KEYS:
            if wrong := violation(each_job, each_key, random.Random(each_key)):
                sys.stdout.write(f"{wrong}\n")


def test_a_deep_pipeline_of_paired_passes_is_not_predicted_again(monkeypatch):
    plan = Plan.from_mapping(
        {
            "model": {"name": "deepseek-v3"},
            "batch": {"global": 1024, "micro": 1},
            "parallelism": {"pipeline": 16, "expert": 8, "schedule": "dualpipe"}
            | {"balance": "time", "context_balanced": False},
            "cluster": {"device": "h100", "nodes": 16, "devices_per_node": 8},
        }
    )
    monkeypatch.delattr("rehearsal.simulator.prediction.unused_keys.predict")
    assert list(unused_keys(plan)) == ["parallelism.context_balanced"]
