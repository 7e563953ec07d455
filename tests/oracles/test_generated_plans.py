"""Random plans obey physical bounds, and the checker is independent and can fail."""

import ast
import json
from functools import cache, partial

import pytest

from tests.oracles import bounds
from tests.oracles.__main__ import check_seed, format_failure, main
from tests.oracles.data_sheets import CPU_PEAK_TFLOPS, FILES
from tests.oracles.key_coverage import NUM_SEARCHED_SEEDS, find_undrawn_keys, list_schema_keys
from tests.oracles.physical_laws import find_violations
from tests.oracles.plan_case import PlanCase
from tests.oracles.plan_features import FEATURES
from tests.oracles.plan_generator import (
    COVERING_SEEDS,
    CPU_PERIOD,
    IMPOSSIBLE_PAIRS,
    MAJOR_PAIRS,
    draw_plan_with,
    generate_plan,
)

NUM_SEEDS = 400
# The seeds below were found with this many features. Later ones would change their plans.
NUM_PINNED_FEATURES = 39
REGRESSION_SEEDS = [979, 6955, 7614, 7830, 8208, 8709, 9385, 13440, 13499, 13609]
REGRESSION_SEEDS += [13652, 13944, 14429, 14799, 15788, 15850, 16266, 16420]
REGRESSION_SEEDS += [3427, 3796, 16296, 16816, 4247, 11265, 11385, 11415, 6531, 12006, 12922]
REGRESSION_SEEDS += [6101, 19953, 17536]
REGRESSION_SEEDS += [1675, 11574, 12435, 15648, 17158, 19228, 19814, 19930]
# Odd seeds take each pair 3 times.
NUM_PAIR_SEEDS, MIN_PAIR_RATE = 6 * len(MAJOR_PAIRS), 0.007
PUBLIC_IMPORTS = {
    "rehearsal.Plan",
    "rehearsal.PlanError",
    "rehearsal.RehearsalError",
    "rehearsal.calibrate",
    "rehearsal.calibrate_links",
    "rehearsal.export_one_rank",
    "rehearsal.export_plan",
    "rehearsal.import_plan",
    "rehearsal.scale",
    "rehearsal.simulate",
    "rehearsal.simulator.cli.main",
    "tests.samples.published_schemes",
    "tests.samples.scheme_functions",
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
    "cluster.gpus_per_node": 2,
    "cluster.network.link": "roce-10",
    "cluster.network.nics_per_node": 1,
}


# Several tests read the records of the same seeds.
get_record = cache(partial(check_seed, generate=generate_plan))


@pytest.mark.parametrize("seed", range(NUM_SEEDS))
def test_random_plan_violates_no_physical_bound_or_invariant(seed):
    record = get_record(seed)
    assert not record["violations"], format_failure(record)


@pytest.mark.parametrize("seed", REGRESSION_SEEDS)
def test_regression_seeds_violate_no_physical_bound_or_invariant(seed):
    record = check_seed(seed, partial(generate_plan, num_features=NUM_PINNED_FEATURES))
    assert not record["violations"], format_failure(record)


def test_hogwild_and_project_adam_plans_violate_no_physical_bound():
    seeds = range(1_000_006, 1_000_006 + 12 * CPU_PERIOD, CPU_PERIOD)
    schemes = {generate_plan(seed)[0]["synchronization.scheme"] for seed in seeds}
    assert schemes == {"hogwild", "project-adam"}
    failed = [format_failure(record) for record in map(get_record, seeds) if record["violations"]]
    assert not failed, "\n".join(failed)


def test_about_half_of_the_training_plans_are_communication_bound():
    key, records = "is_communication_bound", map(get_record, range(min(NUM_SEEDS, 150)))
    comm_bound_flags = [record[key] for record in records if key in record]
    assert 0.4 < sum(comm_bound_flags) / len(comm_bound_flags) < 0.6


def test_generator_uses_every_feature_and_draws_every_pair_of_major_ones_often():
    features_by_seed = [set(generate_plan(seed)[1]) for seed in range(NUM_PAIR_SEEDS)]
    assert set().union(*features_by_seed) == {propose.__name__ for propose, *_ in FEATURES}
    counts = {pair: sum(names >= set(pair) for names in features_by_seed) for pair in MAJOR_PAIRS}
    assert not {pair: n for pair, n in counts.items() if n < MIN_PAIR_RATE * NUM_PAIR_SEEDS}


def test_generator_skips_only_pairs_of_features_that_no_plan_can_have():
    assert not [pair for pair in IMPOSSIBLE_PAIRS if draw_plan_with(pair, seed=0)]


def test_generator_draws_every_plan_key():
    # The covering seeds only save time: others are searched for a key that they have lost.
    assert find_undrawn_keys([*COVERING_SEEDS, *range(NUM_SEARCHED_SEEDS)]) == set()


def test_keys_of_nested_tables_count_as_undrawn_and_aliases_as_their_key():
    nested = {"title", "cluster.network.degraded.factor", "imported.guesses.reason"}
    assert nested <= find_undrawn_keys([0])
    assert list_schema_keys() & {"parallelism.tp", "parallelism.tensor"} == {"parallelism.tensor"}


@pytest.mark.parametrize("first", [0, 9_100_000])
def test_any_range_of_seeds_draws_gpu_and_cpu_plans(first):
    devices = [
        generate_plan(seed)[0]["cluster.device"] for seed in range(first, first + CPU_PERIOD)
    ]
    assert sum(device in CPU_PEAK_TFLOPS for device in devices) == 1


def test_a_seed_gives_the_same_plan_again():
    assert generate_plan(7) == generate_plan(7) != generate_plan(8)


def _imports(module):
    tree = ast.parse((FILES / f"{module}.py").read_text())
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


@pytest.mark.parametrize(
    ("start", "allowed"),
    [("bounds", set()), ("transfer_bounds", set()), ("__main__", PUBLIC_IMPORTS)],
)
def test_invariant_checker_imports_only_the_simulators_public_api(start, allowed):
    project_packages = {"rehearsal", "simulator", "models", "topologies", "calibration", "tests"}
    modules, imported = [start], set()
    for module in modules:
        for name in _imports(module):
            name_parts = name.split(".")
            if name_parts[:2] == ["tests", "oracles"]:
                depth = 4 if (FILES / name_parts[2]).is_dir() else 3
                modules += {"/".join(name_parts[2:depth])} - set(modules)
            elif name_parts[0] in project_packages:
                imported.add(name)
    assert imported == allowed


def test_compute_and_network_lower_bounds_match_a_hand_computed_hsdp_example():
    settings = PlanCase(HSDP).settings
    # Forward and weight gradient of two layers, and the second one's input gradient.
    flop = 24 * 5 * 2e6
    assert bounds.compute_seconds(HSDP, settings) == pytest.approx(flop / 8 / 312e12)
    # Each of 3 micro-batches all-reduces 8 MB among 4 nodes.
    sent_bytes = 3 * 8e6 * 2 * 3 / 4
    assert bounds.network_seconds(HSDP, settings) == pytest.approx(sent_bytes / 1.25e9)


def test_prediction_for_a_faster_link_violates_the_line_rate_bound():
    case = PlanCase(HSDP)
    assert find_violations(case) == []
    mismatched = PlanCase(HSDP)
    mismatched.loaded = case.with_overrides({"cluster.network.link": "roce-100"}).loaded
    assert "bytes_over_line_rate" in dict(find_violations(mismatched))


def test_checker_cli_resumes_from_its_log_and_prints_failing_plans(tmp_path, capsys):
    log = tmp_path / "log.jsonl"
    record = {"seed": 1, "violations": [["a_law", "why"]], "plan": "[x]", "cpu_s": 0}
    log.write_text(json.dumps(record) + '\n{"seed": 2, "cut sh')
    assert main(["1", "3", "--log", str(log)]) == 1
    assert capsys.readouterr().out == "# seed 1\n# a_law: why\n[x]\n"
    assert json.loads(log.read_text().splitlines()[-1])["seed"] == 2
