"""A user-set plan key either changes the prediction or is reported as unused, never both.

`python -m tests.laws.plans.test_unused_keys` tries every key on every job.
"""

import json
import random
import sys
import tomllib
from functools import cache

import pytest

from rehearsal import Plan, RehearsalError, simulate
from rehearsal.simulator.cli import main
from rehearsal.simulator.planning.libraries.plan_defaults import library_defaults
from rehearsal.simulator.planning.libraries.registry import LIBRARIES
from rehearsal.simulator.planning.sections.section_registry import SECTIONS, plan_keys
from rehearsal.simulator.prediction import unused_keys as module
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.unused_keys import find_unused_keys
from tests.programs.command_line import build_parser

GPT = {"family": "gpt", "layers": 4, "hidden": 256, "heads": 4}
GPT |= {"sequence_length": 256, "vocabulary": 1024}
LLAMA = {**GPT, "family": "llama", "feed_forward": 512}
TWO_NODES = {"nodes": 2, "gpus_per_node": 2, "network": {"link": "roce-100"}}
PLAN_SECTIONS_BY_NAME = {
    "one device": {"model": GPT, "cluster": {}},
    "one node": {"model": LLAMA, "cluster": {"gpus_per_node": 4}},
    "nodes of one": {"model": GPT, "cluster": {**TWO_NODES, "gpus_per_node": 1}},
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
NAMED_VALUES = {
    "batch.evaluation": [3, 64],  # only a large batch sets the peak
    "cluster.device": ["a100-sxm4-80gb"],
    "cluster.fabric": ["nvlink-2"],
    "cluster.gpus": [2, 4, 8],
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
def make_plan(job_name):
    sections = {
        "batch": {"global": 16, "micro": 2},
        "cluster": TWO_NODES,
        **PLAN_SECTIONS_BY_NAME[job_name],
    }
    return Plan.from_mapping(sections, {"cluster.device": "h100-sxm5-80gb"})


def rounded_prediction(plan):
    report = simulate(plan).to_json()
    del report["provenance"]
    return json.loads(json.dumps(report), parse_float=lambda text: f"{float(text):.9g}")


@cache
def baseline_prediction(job_name):
    return rounded_prediction(make_plan(job_name))


def get_value(plan, key):
    value = plan.model_dump(by_alias=True)
    for part in key.split("."):
        value = (value or {}).get(part)
    return value


def get_field(key):
    section, _, name = key.rpartition(".")
    fields = SECTIONS[section].model_fields
    return next(
        field for field_name, field in fields.items() if (field.alias or field_name) == name
    )


def candidate_values(key):
    """Return values that the schema allows for a key, or that may have its type."""
    if choices := module._choices(get_field(key).annotation):
        return choices
    return NAMED_VALUES.get(key) or [2, 3, 0.5, *QUANTITIES]


def restates_value(job_name, key, plan):
    """Return whether a plan only writes out what the job has without the key."""
    if key == "cluster.gpus":  # the job states its size in nodes
        return plan.cluster.num_devices == make_plan(job_name).cluster.num_devices
    return get_value(plan, key) == get_value(make_plan(job_name), key)


def find_violation(job_name, key, rng):
    """Change one key, and describe any mismatch between its effect and its "no effect" note.

    Return "" if they match, and None if the key has no other valid value.
    """
    values = [
        candidate for candidate in candidate_values(key) if candidate != get_field(key).default
    ]
    rng.shuffle(values)
    for value in values:
        try:
            plan = make_plan(job_name).replace({key: value})
            if restates_value(job_name, key, plan):
                continue
            is_same = rounded_prediction(plan) == baseline_prediction(job_name)
        except RehearsalError:
            continue
        reason = find_unused_keys(freeze_plan(plan)).get(key)
        if reason and not is_same and not make_plan(job_name).is_written(key):
            return f"{job_name}: {key} = {value} has an effect, but: {reason}"
        if is_same and not reason and not any_value_has_effect(job_name, key):
            return f"{job_name}: {key} = {value} has no effect and no note"
        return ""
    return None


def any_value_has_effect(job_name, key):
    """Return whether some other value of an automatically derived key changes the prediction."""
    if get_value(make_plan(job_name), key) not in (None, "auto") and not make_plan(
        job_name
    ).is_written(key):
        return False
    for value in candidate_values(key):
        try:
            if rounded_prediction(make_plan(job_name).replace({key: value})) != baseline_prediction(
                job_name
            ):
                return True
        except RehearsalError:
            continue
    return False


@pytest.mark.parametrize("job_name", PLAN_SECTIONS_BY_NAME)
def test_each_set_key_changes_the_prediction_or_is_reported_as_unused(job_name):
    rng = random.Random(job_name)
    problems = [find_violation(job_name, key, rng) for key in rng.sample(TRAINING_KEYS, 25)]
    assert [problem for problem in problems if problem] == []
    assert problems.count("") >= 3


@pytest.mark.parametrize(
    ("job_name", "key"),
    [
        ("one device", "synchronization.compression"),
        ("3d", "synchronization.compression"),
        ("nodes of one", "cluster.gpus"),
    ],
)
def test_key_that_the_sample_misses_has_an_effect_or_a_note(job_name, key):
    assert find_violation(job_name, key, random.Random(key)) == ""


@pytest.mark.parametrize("library", LIBRARIES)
def test_undoing_a_library_default_changes_the_prediction_or_is_reported(library):
    plan = make_plan("one node").replace({"training.library": library, "model.layers": 1})
    baseline = rounded_prediction(plan)
    for key in sorted({"training.master_weights", *library_defaults(vars(plan))}):
        value, default = get_value(plan, key), get_field(key).default
        other_value = not value if isinstance(value, bool) else default
        if other_value in (None, value):
            continue
        try:
            changed = plan.replace({key: other_value})
            is_same = rounded_prediction(changed) == baseline
        except RehearsalError:
            continue
        assert is_same == (key in find_unused_keys(freeze_plan(changed))), key


@pytest.mark.parametrize("tp_size", [1, 2, 4])
def test_hf_fsdp_without_master_weights_halves_the_optimizer_state(tp_size):
    plan = make_plan("one node").replace(
        {"training.library": "hf-fsdp", "parallelism.tensor": tp_size}
    )
    pure_bf16 = simulate(plan.replace(master_weights=False))
    assert pure_bf16.memory.optimizer == simulate(plan).memory.optimizer / 2


def test_unused_key_rules_list_only_keys_that_exist_in_the_plan_schema():
    key_lists = [module._ALWAYS_USED, *(requirement.keys for requirement in module._REQUIREMENTS)]
    listed_keys = {
        f"{section}.{key_name}"
        for keys in key_lists
        for section in keys
        for key_name in keys[section].split()
    }
    assert listed_keys <= set(plan_keys())


PLAN_WITH_UNUSED_KEYS = """
[model]
name = "gpt2"
[batch]
global = 64
micro = 4
[cluster]
device = "a100-sxm4-80gb"
nodes = 4
gpus_per_node = 4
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
    """Return the notes of the JSON, and the text report on one line."""
    outputs = []
    for options in (["--json"], []):
        with pytest.raises(SystemExit) as end:
            main([str(path), *options])
        assert not end.value.code
        outputs.append(capsys.readouterr().out)
    return json.loads(outputs[0])["notes"], " ".join(outputs[1].split())


def test_cli_prints_a_no_effect_note_for_each_unused_key(tmp_path, capsys):
    path = tmp_path / "plan.toml"
    path.write_text(PLAN_WITH_UNUSED_KEYS)
    sections = tomllib.loads(PLAN_WITH_UNUSED_KEYS)
    keys = {
        f"{section}.{key}" for section in ("parallelism", "training") for key in sections[section]
    }

    notes, report = printed_notes(path, capsys)

    assert {note.split()[0] for note in notes if "has no effect" in note} == keys
    assert all(note in report for note in notes)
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
def test_benchmark_plans_get_unused_key_notes_too(table, tmp_path, capsys):
    path = tmp_path / "plan.toml"
    cluster = '[cluster]\ndevice = "a100"\ngpus_per_node = 4\nread_rate = 5.0'
    path.write_text(f"{table}\n{cluster}")

    notes, report = printed_notes(path, capsys)

    (note,) = notes
    assert note.startswith("cluster.read_rate has no effect")
    assert note in report


def test_unused_training_key_is_found_on_a_128_node_ring():
    plan = make_plan("ring").replace(nodes=128, global_=256, autocast=True, offload=False)
    assert list(find_unused_keys(freeze_plan(plan))) == ["training.autocast"]


@pytest.mark.parametrize("noise", [{"jitter": 0.2}, {"pauses": {"every": "1 s", "lasts": "1 ms"}}])
def test_keys_with_an_effect_are_tried_only_without_noise(noise, monkeypatch):
    plan = make_plan("local").replace({f"cluster.{key}": value for key, value in noise.items()})
    tried, predict = [], module.predict
    monkeypatch.setattr(
        module, "predict", lambda plan, **options: tried.append(plan) or predict(plan, **options)
    )
    assert find_unused_keys(freeze_plan(plan)) == {}
    assert tried
    assert not any(each.cluster.jitter or each.cluster.pauses for each in tried)


def test_unused_key_is_found_in_a_run_with_noise():
    plan = make_plan("local").replace(jitter=0.2, period=32, autocast=True)
    assert list(find_unused_keys(freeze_plan(plan))) == ["training.autocast"]


def test_layer_rule_without_effect_is_reported_as_unused():
    plan = make_plan("tensor").replace(
        {"parallelism.layers": [{"match": "*", "recompute": "none"}]}
    )
    assert list(find_unused_keys(freeze_plan(plan))) == ["parallelism.layers[0]"]


def test_default_and_derived_values_are_not_reported_as_unused():
    plan = make_plan("tensor").replace(data=2, attention="materialized", fabric="nvlink-4")
    assert find_unused_keys(freeze_plan(Plan.from_mapping(tomllib.loads(plan.dump())))) == {}


def test_unused_key_check_does_not_rerun_predictions_for_a_deep_dualpipe_plan(monkeypatch):
    plan = Plan.from_mapping(
        {
            "model": {"name": "deepseek-v3"},
            "batch": {"global": 1024, "micro": 1},
            "parallelism": {"pipeline": 16, "expert": 8, "schedule": "dualpipe"}
            | {"balance": "time", "context_balanced": False},
            "cluster": {"device": "h100", "nodes": 16, "gpus_per_node": 8},
        }
    )
    monkeypatch.delattr("rehearsal.simulator.prediction.unused_keys.predict")
    assert list(find_unused_keys(freeze_plan(plan))) == ["parallelism.context_balanced"]


def try_all_keys():
    """Try every key on every job, and return 1 if one breaks the law."""
    build_parser(__doc__).parse_args()
    exit_code = 0
    for job_name in PLAN_SECTIONS_BY_NAME:
        for key in TRAINING_KEYS:
            if problem := find_violation(job_name, key, random.Random(key)):
                sys.stdout.write(f"{problem}\n")
                exit_code = 1
    return exit_code


if __name__ == "__main__":
    sys.exit(try_all_keys())
