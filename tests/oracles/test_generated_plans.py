"""Generated plans obey the laws, and the checker is independent and able to fail."""

import ast
import json
from itertools import combinations
from pathlib import Path

import pytest

from tests.oracles import bounds
from tests.oracles.__main__ import check, failure_text, main
from tests.oracles.generator import CPU_SEEDS, FEATURES, generate
from tests.oracles.laws import Case, violations
from tests.oracles.product import is_collective

SEEDS, CHUNK = 400, 50
FAILED_ONCE = [979, 6955, 7614, 7830, 8208, 8709, 9385, 13440, 13499, 13609]
FAILED_ONCE += [13652, 13944, 14429, 14799, 15788, 15850, 16266, 16420]
FAILED_ONCE += [3427, 3796, 16296, 16816, 4247, 11265, 11385, 11415, 6531, 12006, 12922]
FAILED_ONCE += [6101, 19953]
PUBLIC = {
    "rehearsal.Plan",
    "rehearsal.PlanError",
    "rehearsal.simulate",
    "rehearsal.simulator.cli.main",
}
HSDP = {
    "model.family": "mlp",
    "model.widths": [1000, 1000, 1000],
    "batch.micro": 1,
    "batch.global": 24,
    "parallelism.zero": 3,
    "parallelism.shard": 2,
    "training.gradient_precision": "fp32",
    "cluster.device": "a100-sxm4-80gb",
    "cluster.nodes": 4,
    "cluster.devices_per_node": 2,
    "cluster.network.link": "roce-10",
    "cluster.network.adapters_per_node": 1,
}


@pytest.mark.parametrize("first", range(0, SEEDS, CHUNK))
def test_generated_plans_obey_the_laws(first):
    records = map(check, range(first, first + CHUNK))
    failed = [failure_text(record) for record in records if record["violations"]]
    assert not failed, "\n".join(failed)


@pytest.mark.parametrize("seed", FAILED_ONCE)
def test_plans_that_once_failed_obey_the_laws(seed):
    record = check(seed)
    assert not record["violations"], failure_text(record)


def test_hogwild_and_project_adam_obey_the_laws():
    seeds = range(CPU_SEEDS, CPU_SEEDS + 12)
    schemes = {generate(seed)[0]["synchronization.scheme"] for seed in seeds}
    assert schemes == {"hogwild", "project-adam"}
    failed = [failure_text(each) for each in map(check, seeds) if each["violations"]]
    assert not failed, "\n".join(failed)


def test_about_half_of_the_training_plans_are_communication_bound():
    plans = [generate(seed)[0] for seed in range(150)]
    bound = [Case(p).is_communication_bound for p in plans if not is_collective(p)]
    assert 0.4 < sum(bound) / len(bound) < 0.6


def test_the_generator_uses_every_feature_and_crosses_the_main_ones():
    used = [set(generate(seed)[1]) for seed in range(SEEDS)]
    assert set().union(*used) == {propose.__name__ for propose, *_ in FEATURES}
    axes = "library tensor pipeline zero scheme topology offload lora mixed_nodes"
    for pair in combinations(axes.split(), 2):
        assert any(names >= set(pair) for names in used), pair


def test_a_seed_gives_the_same_plan_again():
    assert generate(7) == generate(7) != generate(8)


def _imports(module):
    tree = ast.parse(Path(__file__).with_name(f"{module}.py").read_text())
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


@pytest.mark.parametrize(("start", "allowed"), [("bounds", set()), ("__main__", PUBLIC)])
def test_the_checker_shares_no_code_with_lowering_or_pricing(start, allowed):
    ours = {"rehearsal", "simulator", "models", "topologies", "calibration", "tests"}
    modules, found = [start], set()
    for module in modules:
        for name in _imports(module):
            parts = name.split(".")
            if parts[:2] == ["tests", "oracles"]:
                modules += {parts[2]} - set(modules)
            elif parts[0] in ours:
                found.add(name)
    assert found == allowed


def test_the_bounds_of_a_small_plan_by_hand():
    settings = Case(HSDP).settings
    # Forward and weight gradient of two layers, and the second one's input gradient.
    flop = 24 * 5 * 2e6
    assert bounds.compute_seconds(HSDP, settings) == pytest.approx(flop / 8 / 312e12)
    # Each of 3 micro-batches all-reduces 8 MB among 4 nodes.
    sent = 3 * 8e6 * 2 * 3 / 4
    assert bounds.network_seconds(HSDP, settings) == pytest.approx(sent / 1.25e9)


def test_a_prediction_for_a_faster_link_breaks_the_law_of_bytes():
    case = Case(HSDP)
    assert violations(case) == []
    wrong = Case(HSDP)
    wrong.loaded = case.changed({"cluster.network.link": "roce-100"}).loaded
    assert "bytes_over_line_rate" in dict(violations(wrong))


def test_the_command_keeps_finished_seeds_and_prints_failing_plans(tmp_path, capsys):
    log = tmp_path / "log.jsonl"
    record = {"seed": 1, "violations": [["a_law", "why"]], "plan": "[x]", "cpu_s": 0}
    log.write_text(json.dumps(record) + '\n{"seed": 2, "cut sh')
    assert main(["1", "3", "--log", str(log)]) == 1
    assert capsys.readouterr().out == "# seed 1\n# a_law: why\n[x]\n"
    assert json.loads(log.read_text().splitlines()[-1])["seed"] == 2
