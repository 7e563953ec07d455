"""Files beyond their size limits are rejected before processing."""

import time

import pytest

from rehearsal import Plan
from rehearsal.parsing.csv_reader import CsvError, read_csv_table
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.text.parser import check_plan_size
from rehearsal.simulator.profiles.profile_file import UnknownProfileError, load_profile
from rehearsal.topologies.graphs.network import GraphError
from rehearsal.topologies.graphs.network_file_loader import from_file


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("[model]\n" + "".join(f"k{n} = 1\n" for n in range(100_000)), "250 keys"),
        ("".join(f"[t{n}]\n" for n in range(100_000)), "more than 250 tables"),
        (f"[{'.'.join('a' * 100_000)}]\n", "more than 32 parts"),
        (f"{'.'.join('a' * 900)} = 1\n", "more than 32 parts"),
    ],
)
def test_oversized_plan_is_rejected_quickly(tmp_path, text, problem):
    path = tmp_path / "plan.toml"
    path.write_text(text)
    start_time = time.process_time()
    with pytest.raises(PlanError, match=problem):
        Plan.load(path)
    assert time.process_time() - start_time < 1


PLAN = """
[model]
name = "gpt2"
[batch]
global = 8
[cluster]
device = "a100-sxm4-80gb"
"""


def test_plan_with_a_million_leading_spaces_loads(tmp_path):
    """A regex that backtracks over the spaces would take an hour."""
    path = tmp_path / "plan.toml"
    path.write_text(PLAN + " " * 1_000_000 + "nodes = 2\n")
    assert Plan.load(path).cluster.nodes == 2


@pytest.mark.parametrize("template", ["{}x", "x{}y", "x{}y ="])
@pytest.mark.parametrize("blank", [" ", "\t"])
def test_syntax_error_among_a_million_spaces_is_reported_with_its_line(tmp_path, template, blank):
    path = tmp_path / "plan.toml"
    path.write_text(template.format(blank * 1_000_000))
    with pytest.raises(PlanError, match=r"plan\.toml:1:"):
        Plan.load(path)


def test_expected_step_time_with_a_million_spaces_is_rejected(tmp_path):
    path = tmp_path / "plan.toml"
    blanks = " " * 1_000_000
    path.write_text(f'{PLAN}[expect]\nstep_time = "< 2{blanks}s "\n')
    with pytest.raises(PlanError, match="is not a quantity"):
        Plan.load(path)


def test_long_arrays_do_not_count_against_toml_table_and_key_limits():
    cables = "".join(f'["host {n}", "host {n + 1}"],\n' for n in range(1000))
    flows = "".join(f'{{ from = {n}, to = 0, rate = "1 GB/s" }},\n' for n in range(1000))
    jobs = '[[cluster.background]]\nplan = "a.toml"\n' * 1000
    text = f"[cluster.network]\nfailed = [\n{cables}]\nbackground = [\n{flows}]\n{jobs}"
    assert check_plan_size(text) is None


def test_oversized_network_topology_files_are_rejected(tmp_path):
    path = tmp_path / "graph.json"
    nodes = ", ".join(f'{{"id": {n}}}' for n in range(131_073))
    path.write_text(f'{{"nodes": [{nodes}], "edges": []}}')
    with pytest.raises(GraphError, match="131,073 nodes; the limit is 131,072"):
        from_file(path=path, bandwidth=1.0, latency=0.0)
    large = tmp_path / "graph.graphml"
    large.write_text("<graphml>" + " " * 8_000_000)
    with pytest.raises(GraphError, match="larger than 8 MB"):
        from_file(path=large, bandwidth=1.0, latency=0.0)


def test_oversized_calibration_profiles_and_csv_files_are_rejected(tmp_path):
    profile_path, csv_path = tmp_path / "machine.toml", tmp_path / "rows.csv"
    profile_path.write_text("#" * 10_000_001)
    with pytest.raises(UnknownProfileError, match="larger than 10 MB"):
        load_profile(str(profile_path))
    csv_path.write_text("id\n" + "1\n" * 100_000)
    with pytest.raises(CsvError, match="more than 100,000 lines"):
        read_csv_table(csv_path)
