"""Sweeps over topologies and schemes: the grid, what differs between rows, and `learn`."""

import json
import shlex

import pytest

from rehearsal import Plan, compare, scale
from rehearsal.simulator.prediction.sweeping import cache, point_evaluation
from tests.oracles.sweep_claims import read_number, read_table

SMALL = """
model = { family = "gpt", layers = 2, hidden = 512, heads = 8, sequence_length = 32, vocabulary = 128 }
batch = { global = 20, micro = 4 }
training = { library = "ddp" }
cluster = { gpu = "a100", nodes = 5, network = { link = "ethernet-1" } }
"""  # noqa: E501 - an inline table cannot be broken
GPT2_XL = """
model = { name = "gpt2-xl" }
batch = { global = 256, micro = 8 }
training = { library = "ddp" }
cluster = { gpu = "a100", nodes = 32, network = { link = "ethernet-10" } }
"""
TOPOLOGY = "network.topology"
GRAPHS, SCHEMES = ["ring", "wheel", "star"], ["all-reduce", "local-sgd"]
SLOW_NETWORK = 'cluster.network={link = "ethernet-1", latency = "20 us"}'
WARNING = "may teach the model less"


@pytest.fixture(scope="module")
def path(tmp_path_factory):
    file = tmp_path_factory.mktemp("grid") / "my plan.toml"
    file.write_text(SMALL, "utf-8")
    return file


@pytest.fixture(scope="module")
def plan(path):
    return Plan.load(path)


@pytest.fixture(scope="module")
def grid(plan):
    over = {TOPOLOGY: GRAPHS, "scheme": SCHEMES, "period": [1, 8]}
    return scale(plan.replace(algorithm="ring"), over)  # one ring ties over the topologies


def find_row(sweep, **settings):
    (row,) = (
        row
        for row, point in zip(sweep.rows, sweep.points, strict=True)
        if settings.items() <= {k.split(".")[-1]: v for k, v in point.settings.items()}.items()
    )
    return row


def extract_command(text):
    command = text[text.rindex("simulate learn ") :].replace("\\\n", " ")
    return shlex.split(command.splitlines()[0])[1:]


def test_grid_has_a_numeric_key_across_and_each_step_time_in_its_cell(grid):
    headings, rows = read_table(grid)
    assert headings == ["topology", "scheme", "period 1", "period 8"]
    assert [row[:2] for row in rows] == [[name, scheme] for name in GRAPHS for scheme in SCHEMES]
    for topology, scheme, *cells in rows:
        for period, cell in zip((1, 8), cells, strict=True):
            row = find_row(grid, topology=topology, scheme=scheme, period=period)
            assert read_number(cell) == pytest.approx(row["step_time_s"], rel=5e-3)


def test_rows_that_differ_only_in_a_key_that_does_not_apply_are_one(plan):
    sweep = scale(plan, {"scheme": SCHEMES, "period": [2, 8], "nodes": [1, 5]})
    labels = [row[:2] for row in read_table(sweep)[1]]
    assert labels == [["all-reduce", "-"], ["local-sgd", "2"], ["local-sgd", "8"]]


def test_rows_are_named_without_unset_keys(plan):
    over = {("scheme", "period", "micro"): [("all-reduce", None, 4), ("local-sgd", 8, 4)]}
    assert [row[0] for row in read_table(scale(plan, over))[1]] == [
        "all-reduce",
        "local-sgd (period 8)",
    ]


def test_rows_have_the_bytes_of_a_ring_all_reduce_divided_by_the_period(plan, grid):
    ring_bytes = 2 * (4 / 5) * 4 * plan.build_model().parameters
    for scheme, period, steps in (("all-reduce", 8, 1), ("local-sgd", 1, 1), ("local-sgd", 8, 8)):
        row = find_row(grid, topology="ring", scheme=scheme, period=period)
        assert row["bytes_per_step"] == pytest.approx(ring_bytes / steps, rel=1e-3)
        assert (row["period"], row["workers"], row["staleness"]) == (steps, 5, 0)


def test_cables_per_node_are_the_mean_degree_of_the_graph(grid):
    rows = [find_row(grid, topology=name, scheme="local-sgd", period=1) for name in GRAPHS]
    assert [row["cables_per_node"] for row in rows] == pytest.approx([2, (4 + 4 * 3) / 5, 1])
    assert "cables/node" in grid.text(explain=True)


def test_dedicated_servers_also_receive_the_shard_that_a_node_would_keep(plan):
    sweep = scale(plan.replace(scheme="parameter-server"), {"dedicated_servers": [False, True]})
    push_and_pull = 2 * 4 * plan.build_model().parameters
    sent = [row["bytes_per_step"] for row in sweep.rows]
    assert sent == pytest.approx([4 / 5 * push_and_pull, push_and_pull], rel=1e-3)


def test_json_and_csv_have_the_differences_and_the_ties(grid):
    names = {"bytes_per_step", "cables_per_node", "period", "workers", "staleness", "tie"}
    assert names <= json.loads(json.dumps(grid.to_json()))["points"][0].keys()
    assert names <= set(grid.to_csv().splitlines()[0].split(","))


def test_a_cached_point_keeps_its_exchange(plan, monkeypatch):
    monkeypatch.setattr(cache, "_MIN_SWEEP_TIME", -1)
    monkeypatch.setattr(cache, "code_version", lambda: "test")
    first, second = (scale(plan, {TOPOLOGY: ["ring", "full"]}) for _ in range(2))
    assert first.rows == second.rows


def test_a_swept_topology_ignores_the_parameters_of_others(plan):
    regular = plan.replace({TOPOLOGY: "random", "network.degree": 4})
    sweep = scale(regular, {TOPOLOGY: ["switch", "ring", "random"]})
    assert [row["cables_per_node"] for row in sweep.rows] == [1, 2, 4]
    assert sweep.notes[0].endswith("where it does not apply, at topology = switch, ring")


def test_a_swept_scheme_ignores_the_keys_that_it_lacks(grid):
    assert all(point.is_feasible for point in grid.points)
    assert "period is ignored where it does not apply, at scheme = all-reduce" in grid.notes[0]
    row = find_row(grid, topology="ring", scheme="all-reduce", period=8)
    assert row["tie"] == "topology, period"


def test_a_period_that_defaults_to_one_is_stated(plan, grid):
    assert "synchronization.period = 1" in scale(plan, {"scheme": ["local-sgd"]}).notes[0]
    assert not any("period = 1" in note for note in grid.notes)


def test_different_step_times_are_no_tie(plan):
    sweep = scale(plan.replace(scheme="parameter-server"), {TOPOLOGY: ["ring", "full"]})
    assert [row["tie"] for row in sweep.rows] == ["", ""]


def test_grid_shows_refused_points_and_fits_100_columns(plan):
    links = ["ethernet-1", "ethernet-10", "ethernet-25", "infiniband-edr", "infiniband-hdr", "no"]
    text = scale(plan, {"link": links, "precision": ["fp16", "bf16"], "micro": [4]}).text()
    assert max(map(len, text.splitlines())) <= 100
    assert (text.count("invalid"), text.count("unknown link 'no'")) == (2 + 1, 1)  # and its label


def test_grid_marks_points_that_run_out_of_memory(plan):
    large = plan.replace(global_=400_000, micro=80_000)
    sweep = scale(large, {"gpu": ["l4", "a100"], "precision": ["fp16", "bf16"]})
    assert read_table(sweep)[1][0][:2] == ["fp16", "OOM"]


def test_keys_that_vary_together_are_one_axis(plan):
    over = {("link", "nics_per_node"): [("ethernet-1", 1), ("ethernet-10", 2)]}
    headings, _ = read_table(scale(plan, over | {"precision": ["fp16", "bf16"]}))
    assert headings[1:3] == ["ethernet-1 (1 NIC per node)", "ethernet-10 (2 NICs per node)"]


def test_a_relaxed_scheme_comes_with_the_warning_and_the_command(plan, grid):
    assert "best: local-sgd and period 8: " in grid.answer
    assert WARNING in grid.text()
    assert grid.to_json()["learn_command"].startswith("simulate learn PLAN.toml --set")
    assert extract_command(grid.text()) == shlex.split(grid.learn_command)[1:]
    synchronous = scale(plan, {"scheme": ["all-reduce", "parameter-server"]})
    assert (synchronous.learn_command, WARNING in synchronous.text()) == (None, False)
    relaxed = plan.replace(scheme="local-sgd", period=8)
    assert WARNING in compare(relaxed, plan).text()
    assert WARNING not in compare(relaxed, overrides={"link": "ethernet-10"}).text()


def test_no_command_is_given_for_an_optimizer_that_learn_lacks(plan):
    sweep = scale(plan.replace(optimizer="muon"), {"scheme": SCHEMES, "period": [8]})
    assert sweep.learn_command is None
    assert (WARNING in sweep.text(), "simulate learn" in sweep.text()) == (True, False)


@pytest.mark.parametrize(
    "arguments",
    [
        "scale --weak --over cluster.nodes=2,4 --over scheme=all-reduce,local-sgd --over period=8",
        "compare --set scheme=local-sgd --set period=8",
    ],
)
def test_the_printed_command_trains_the_fastest_point_with_each_scheme(simulate, path, arguments):
    command, *options = shlex.split(arguments)
    nodes, batch = (2, 16) if command == "scale" else (4, 32)
    for change in (f"nodes={nodes}", f"batch.global={batch}", SLOW_NETWORK):
        options += ["--set", change]
    _, text, _ = simulate(command, str(path), *options, "--explain")
    learn = extract_command(text)
    assert {SLOW_NETWORK, "batch.global=32"} <= set(learn)
    exit_code, output, _ = simulate(*learn, "--batches", "32", "--rate", "0.5", "--json")
    assert exit_code == 0
    relaxed, synchronous = json.loads(output)["plans"]
    assert [(run["scheme"], run["workers"]) for run in (relaxed, synchronous)] == [
        ("local-sgd", 4),
        ("all-reduce", 4),
    ]
    assert relaxed["samples_per_s"] > 2 * synchronous["samples_per_s"]


def test_each_of_several_plans_has_its_grid_and_its_command(path, plan):
    over = {TOPOLOGY: ["ring", "star"], "scheme": SCHEMES, "period": [8]}
    study = scale([path, plan.replace(title="other")], over)
    paths = [shlex.split(scaling.learn_command)[2] for scaling in study.scalings]
    assert paths == [str(path), "PLAN.toml"]
    assert len(study.plot().axes[0].texts) == 8


def test_five_schemes_on_four_graphs_and_two_links_are_all_plotted(tmp_path):
    (tmp_path / "plan.toml").write_text(GPT2_XL, "utf-8")
    over = {
        TOPOLOGY: ["ring", "wheel", "random", "star"],
        "link": ["ethernet-10", "infiniband-edr"],
        "scheme": ["all-reduce", "parameter-server", "asynchronous", "local-sgd", "gossip"],
    }
    sweep = scale(tmp_path / "plan.toml", over)
    text = sweep.text()
    assert max(len(line) for line in text.splitlines() if str(tmp_path) not in line) <= 100
    assert all(name in sweep.text(explain=True) for name in ("sent/node/step", "staleness"))
    assert sum(" s" in cell.get_text() for cell in sweep.plot().axes[0].texts) == 40
    for row in sweep.rows:
        scheme = row["synchronization.scheme"]
        assert ("ring" in str(row["algorithm"])) == (scheme in {"all-reduce", "local-sgd"})
        assert row["staleness"] == pytest.approx(31 * (scheme == "asynchronous"), abs=1)
        assert row["bytes_per_step"] == pytest.approx(2 * 4 * 1_557_611_200, rel=0.04)


def test_a_graph_inside_the_nodes_adds_no_cables_between_them(plan):
    node = {"topology": "nvlink-pairs", "pcie": "pcie-4-x16"}
    workers = plan.replace({"cluster.node": node}, scheme="asynchronous", workers=5)
    sweep = scale(workers, {"link": ["ethernet-1", "ethernet-10"]})
    assert [row["cables_per_node"] for row in sweep.rows] == [1, 1]


def test_a_cached_point_keeps_its_issues(plan, monkeypatch):
    monkeypatch.setattr(cache, "_MIN_SWEEP_TIME", -1)
    monkeypatch.setattr(cache, "code_version", lambda: "test")
    job = plan.replace(library="hf-ddp", nodes=4, global_=16)
    first = scale(job, {"pipeline": [2, 3]})
    monkeypatch.setattr(point_evaluation, "resolve_plan", None)  # nothing is predicted again
    second = scale(job, {"pipeline": [2, 3]})
    assert [point.status for point in second.points] == ["cannot_launch", "invalid"]
    assert all(point.issues for point in first.points)
    assert [point.issues for point in second.points] == [point.issues for point in first.points]
