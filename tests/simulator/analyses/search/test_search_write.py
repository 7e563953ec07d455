"""`search --write` changes the layout in the user's file and nothing else."""

import json
import tomllib

from rehearsal import Plan
from rehearsal.simulator.analyses.search.plan_editing import apply_layout_to_text

PLAN_TEXT = """# Our next run.
[model]
name = "llama3-8b"  # from the catalogue

[batch]
gbs = 64

[parallelism]
tp = 2  # fits in a node
zero = 3
prefetch = 2

[cluster]
gpu = "h100"
gpus_per_node = 8
"""
LAYOUT = {"tensor": 4, "pipeline": 2, "zero": 0, "micro": 1}


def write_layout(tmp_path, text, changes, overrides=None, target="best.toml"):
    source, target = tmp_path / "plan.toml", tmp_path / target
    source.write_text(text)
    best = Plan.load(source).replace(overrides)
    best = best.replace({"parallelism.prefetch": None}, **changes)
    target.parent.mkdir(exist_ok=True)
    target.write_text(apply_layout_to_text(text, best, overrides or {}, source, target))
    assert Plan.load(target).content_hash == best.content_hash
    return target.read_text()


def test_writing_the_best_layout_preserves_comments_and_key_aliases(tmp_path):
    text = write_layout(tmp_path, PLAN_TEXT, LAYOUT | {"stages": [17, 15]})
    assert text.startswith(PLAN_TEXT[: PLAN_TEXT.index("[batch]")])
    assert "tp = 4  # fits in a node" in text
    assert tomllib.loads(text) == tomllib.loads(PLAN_TEXT) | {
        "batch": {"gbs": 64, "micro": 1},
        "parallelism": {"tp": 4, "zero": 0, "pipeline": 2, "stages": [17, 15]},
    }


def test_default_value_is_written_if_the_library_default_differs(tmp_path):
    text = PLAN_TEXT.replace("zero = 3\nprefetch = 2", '[training]\nlibrary = "nemo"')
    changes = {"micro": 1, "zero": 0, "sequence": False}
    plan_sections = tomllib.loads(write_layout(tmp_path, text, changes))
    assert plan_sections["parallelism"] == {"tp": 2, "zero": 0, "sequence": False}


def test_command_line_overrides_are_written_to_the_output_plan(tmp_path):
    overrides = {"cluster.device": "a100", "run.tokens": 1e9}
    plan_sections = tomllib.loads(write_layout(tmp_path, PLAN_TEXT, LAYOUT, overrides))
    assert (plan_sections["cluster"]["gpu"], plan_sections["run"]) == ("a100", {"tokens": 1e9})


def test_relative_paths_are_rebased_to_the_output_plans_directory(tmp_path):
    config = {"model_type": "gpt2", "n_layer": 4, "n_embd": 256, "n_head": 4}
    config |= {"vocab_size": 1024, "n_positions": 128}
    (tmp_path / "config.json").write_text(json.dumps(config))
    text = PLAN_TEXT.replace('name = "llama3-8b"', 'file = "config.json"')
    assert 'file = "config.json"' in write_layout(tmp_path, text, LAYOUT)
    relocated = write_layout(tmp_path, text, LAYOUT, target="runs/best.toml")
    assert 'file = "../config.json"' in relocated


def test_inline_tables_and_dotted_keys_are_edited_in_place(tmp_path):
    text = (
        'model = { name = "llama3-8b" }\nbatch = { global = 64 }\n'
        'cluster.device = "h100"\ncluster.gpus_per_node = 8\n'
    )
    plan_sections = tomllib.loads(write_layout(tmp_path, text, LAYOUT))
    assert plan_sections["batch"] == {"global": 64, "micro": 1}
    assert plan_sections["parallelism"] == {"tensor": 4, "pipeline": 2}
