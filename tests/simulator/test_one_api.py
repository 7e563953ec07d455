"""Commands and functions take the same inputs and options, and give the same answers."""

import inspect
import json
import pickle
import tomllib
from functools import partial
from pathlib import Path

import click
import pytest

import rehearsal as rh
from rehearsal import Plan, PlanError
from rehearsal.calibration.backend.entry_points import EmulatedExecution
from rehearsal.calibration.from_training.result import Calibration
from rehearsal.simulator.analyses.learning import Learning
from rehearsal.simulator.cli.commands import cli
from rehearsal.simulator.key_aliases import ALIASES
from rehearsal.simulator.planning.sections.section_registry import plan_keys
from rehearsal.simulator.planning.sections.short_keys import EVERYDAY_KEYS, expand_key

PLANS = Path(__file__).parents[2] / "plans"
TRAINING_EXAMPLES = [
    path for path in sorted(PLANS.glob("*.toml")) if "[model]" in path.read_text("utf-8")
]
TEXT = """
model = { name = "llama3.2-1b", seq_len = 512 }
batch = { global = 64, micro = 8 }
training = { library = "torchtitan" }
cluster = { gpu = "h100", gpus_per_node = 2 }
run = { tokens = 1e10 }
"""
TABLES = tomllib.loads(TEXT)
KEEP = ["tp", "pp", "cp", "zero", "recompute"]

# The functions and methods that together do what a command does.
FUNCTIONS = {
    "capture": [rh.capture],
    "import": [rh.import_plan],
    "export": [rh.export_plan, rh.export_one_rank],
    "predict": [rh.simulate, rh.Result.text],
    "check": [Plan.load],
    "scale": [rh.scale, rh.Scaling.text],
    "search": [rh.search, rh.Search.text],
    "compare": [rh.compare, rh.compare_trace, rh.Comparison.text],
    "learn": [rh.learn],
    "score": [rh.score],
    "run": [rh.run],
    "validate": [rh.validate],
    "calibrate": [rh.calibrate, rh.calibrate_machine, rh.calibrate_links, Calibration.text],
    "list": [rh.catalog],
    "init": [],
    "schema": [],
}
# Arguments that are named differently from click's parameter.
RENAMED = {
    "changes": "overrides",
    "predict expand": "is_expanded",
    "compare steps": "num_steps",
    "calibrate steps": "num_steps",
}
# Options that select a function, or a method of the result.
MEMBERS = {
    "capture out": rh.Capture.save,
    "export one_rank": rh.export_one_rank,
    "predict trace": rh.Result.save_trace,
    "predict plot": rh.Result.plot,
    "predict html": rh.Result.to_html,
    "predict plot_network": rh.Result.plot_network,
    "predict plot_timeline": rh.plot_timeline,
    "scale plot_timeline": rh.plot_timeline,
    "compare plot_timeline": rh.plot_timeline,
    "scale csv": rh.Scaling.to_csv,
    "scale plot": rh.Scaling.plot,
    "scale html": rh.Scaling.to_html,
    "search html": rh.Search.to_html,
    "compare html": rh.Comparison.to_html,
    "search write": Plan.save,
    "search csv": rh.Search.to_csv,
    "search plot": rh.Search.plot,
    "compare csv": rh.Comparison.to_csv,
    "compare plot": rh.Comparison.plot,
    "learn plot": Learning.plot,
    "validate csv": EmulatedExecution.to_csv,
    "validate plot": EmulatedExecution.plot,
    "score markdown": rh.score,
    "init is_list": rh.catalog,
    "schema markdown": rh.catalog,
}
# The command derives these defaults from other options; their help says how.
DERIVED_DEFAULTS = {"calibrate out", "validate device"}
OPTIONS = [
    (name, option)
    for name, command in cli.commands.items()
    for option in command.params
    if isinstance(option, click.Option)
    and not option.hidden
    and option.name not in {"debug", "as_json", "scheme_file"}  # Python passes the function itself
    and f"{name} {option.name}" not in MEMBERS
]


@pytest.fixture
def path(tmp_path):
    (tmp_path / "plan.toml").write_text(TEXT, "utf-8")
    return tmp_path / "plan.toml"


def test_every_command_is_audited():
    assert set(FUNCTIONS) == set(cli.commands)
    for entry in MEMBERS:
        command, name = entry.split()
        assert name in [option.name for option in cli.commands[command].params]


@pytest.mark.parametrize(
    ("command", "option"), OPTIONS, ids=[f"{name} {option.opts[0]}" for name, option in OPTIONS]
)
def test_every_option_has_an_argument_with_the_same_default(command, option):
    entry = f"{command} {option.name}"
    name = RENAMED.get(entry, RENAMED.get(option.name, option.name))
    signatures = (inspect.signature(function).parameters for function in FUNCTIONS[command])
    arguments = [parameters[name] for parameters in signatures if name in parameters]
    assert arguments
    context = cli.commands[command].make_context(command, [], resilient_parsing=True)
    default = option.get_default(context)
    default = default if isinstance(default, str | int | float | tuple) else None
    for argument in arguments:
        if argument.default is not argument.empty and entry not in DERIVED_DEFAULTS:
            assert (argument.default or None) == (default or None)


@pytest.mark.parametrize(
    ("arguments", "call"),
    [
        ("scale --over nodes=1,2", lambda plan: rh.scale(plan, {"nodes": [1, 2]})),
        ("scale --over nodes=1 --energy", lambda plan: rh.scale(plan, {"nodes": [1]}, energy=True)),
        ("compare --set gpu=b200", lambda plan: rh.compare(plan, overrides={"gpu": "b200"})),
        (
            "search --for cost --over gpu=h100,b200 --keep " + " --keep ".join(KEEP),
            lambda plan: rh.search(plan, "cost", over={"gpu": ["h100", "b200"]}, keep=KEEP),
        ),
    ],
)
def test_command_and_function_agree_for_a_plan_a_path_and_a_dict(simulate, path, arguments, call):
    command, *options = arguments.split()
    _, text, _ = simulate(command, str(path), *options)
    _, json_text, _ = simulate(command, str(path), *options, "--json")
    for source in (Plan(**TABLES), path, str(path), TABLES):
        result = call(source)
        assert result.text() + "\n" == text
        assert json.loads(json.dumps(result.to_json())) == json.loads(json_text)


@pytest.mark.parametrize(
    "call",
    [
        partial(rh.scale, [TABLES, TABLES], {"nodes": [1, 2]}),
        partial(rh.scale, TABLES, {"gpu": ["h100", "b200"], "precision": ["bf16", "fp16"]}),
        partial(rh.search, TABLES, keep=KEEP),
        partial(rh.search, TABLES, over={"gpu": ["h100"]}, keep=KEEP),
    ],
)
def test_energy_is_an_argument_of_the_function_and_of_its_text(call):
    plain, with_energy = call(), call(energy=True)
    assert with_energy.text() == plain.text(energy=True)
    assert "energy" in with_energy._repr_html_()
    assert "energy" not in plain._repr_html_()


def test_simulate_prints_what_the_command_prints(simulate, path):
    options = [str(path), "--set", "nodes=2", "--trials", "3", "--explain", "--sources"]
    result = rh.simulate(TABLES, overrides={"nodes": 2}, trials=3)
    assert result.text(explain=True, sources=True) + "\n" == simulate(*options)[1]
    printed = json.loads(simulate(*options[:5], "--json")[1])
    content = result.to_json(assumptions=True) | {"notes": result.notes}
    assert json.loads(json.dumps(content)) == printed
    assert result.trials["count"] == 3
    with pytest.raises(PlanError, match="trials: must be a positive integer"):
        rh.simulate(TABLES, trials=0)


@pytest.mark.parametrize("name", ["all-reduce-8-a100", "deep1b-4-titan-x"])
def test_simulate_takes_every_kind_of_plan(simulate, name):
    path = PLANS / f"{name}.toml"
    printed = simulate(str(path))[1]
    for source in (path, tomllib.loads(path.read_text("utf-8"))):
        assert rh.simulate(source).text() + "\n" == printed


def test_learn_takes_schemes_and_short_keys(simulate):
    path = PLANS / "resnet50-16gpu-ethernet.toml"
    options = ["--scheme", "diloco period=2", "--over", "nodes=1,2", "--outer-momentum", "0.5"]
    options += ["--batches", "4", "--lr", "0.1", "--set", "gpus_per_node=2"]
    result = rh.learn(
        path,
        overrides={"gpus_per_node": 2},
        schemes=["diloco period=2"],
        over={"nodes": [1, 2]},
        outer_momentum=0.5,
        batches=4,
        rates=[0.1],
    )
    assert result.text() + "\n" == simulate("learn", str(path), *options)[1]
    assert list(result.to_pandas()["nodes"]) == [1, 2]


def test_exports_and_trace_comparisons_take_a_dict(simulate, path, tmp_path):
    printed = simulate("export", str(path), "--set", "nodes=2")[1]
    assert rh.export_plan(TABLES, overrides={"nodes": 2}) == printed
    changes = {"library": "torchtitan-0.4"}
    printed = simulate("export", str(path), "--one-rank", "--set", "library=torchtitan-0.4")[1]
    assert rh.export_one_rank(TABLES, overrides=changes) == printed
    rh.simulate(TABLES).save_trace(tmp_path / "step.json")
    comparison = rh.compare_trace(TABLES, tmp_path / "step.json")
    assert comparison.text() + "\n" == simulate("compare", str(path), f"{tmp_path}/step.json")[1]
    step = comparison.to_pandas().iloc[0]
    assert step["trace_s"] == pytest.approx(step["predicted_s"])


def test_scale_takes_several_plans(path):
    study = rh.scale([path, TABLES | {"title": "other"}], {"nodes": [1, 2]})
    assert [row["plan"] for row in study.rows] == ["llama3.2-1b"] * 2 + ["other"] * 2
    assert [axes.get_ylabel().split()[0] for axes in study.plot().axes] == ["duration", "cost"]


def test_search_takes_a_dict_without_a_valid_layout():
    result = rh.search(TABLES | {"tp": 3}, keep=["pp", "cp", "zero", "recompute"], nodes=1)
    assert result.own.status == "invalid"
    assert result.best.world_size == 2


@pytest.mark.parametrize("source", [None, 4, [], rh.simulate])
def test_something_other_than_a_plan_is_a_plan_error(source):
    with pytest.raises(PlanError, match=r"expected a Plan|is empty"):
        rh.scale(source, {"nodes": [1]})


def test_constructor_takes_tables_aliases_and_short_keys():
    plan = Plan.from_mapping(TABLES)
    flat = {"model": "llama3.2-1b", "seq_len": 512, "global_": 64, "batch.micro": 8}
    flat |= {"library": "torchtitan", "gpu": "h100", "gpus_per_node": 2, "tokens": 1e10}
    assert Plan(**TABLES) == Plan(**flat) == plan
    assert pickle.loads(pickle.dumps(Plan(**flat))) == plan
    with pytest.raises(PlanError) as error:
        Plan(model={"nam": "gpt2"}, batch={"global": 8}, cluster={"gpu": "h100", "nnodes": 0})
    assert "did you mean 'name'?" in str(error.value)
    assert "cluster.nnodes: must be at least 1" in str(error.value)


def test_short_keys_work_in_every_override(path):
    expected = Plan.load(path).replace({"cluster.nodes": 2, "run.prices.h100": 1.5})
    for overrides in ({"nodes": 2, "prices.h100": 1.5}, ["num_nodes=2", "prices.h100=1.5"]):
        assert Plan.load(path, overrides) == Plan.from_mapping(TABLES, overrides) == expected
        assert Plan.load(path).replace(overrides) == expected
    assert expected.replace(network={"link": "roce-400"}) == expected.replace(link="roce-400")
    with pytest.raises(PlanError, match=r"could be model\.layers or parallelism\.layers"):
        expected.replace(layers=2)


def test_everyday_keys_and_all_aliases_have_a_short_form():
    assert set(EVERYDAY_KEYS) <= set(plan_keys())
    names = [(key.rpartition(".")[2], key) for key in EVERYDAY_KEYS]
    # The keys of a group need an index, so they have no short form.
    names += [(alias, key) for key in plan_keys() for alias in ALIASES.get(key, ())]
    assert [(name, key) for name, key in names if expand_key(name) != key] == []


def test_titles_name_keys_in_words_and_rows_keep_the_dotted_key():
    sweep = rh.scale(TABLES, {"gpu": ["h100", "b200"], "cluster.gpus_per_node": [2]})
    assert "by GPU (2 GPUs per node)" in sweep.text()
    assert sweep.to_csv().startswith("cluster.device,cluster.gpus_per_node,")
    frame = sweep.to_pandas()
    assert list(frame["gpu"]) == list(frame["cluster.device"]) == ["h100", "b200"]
    assert "gpus_per_node 2 -> 4" in rh.compare(TABLES, overrides={"gpus_per_node": 4}).text()


@pytest.mark.parametrize("name", ["lora_rank", "adapter_rank"])
def test_errors_show_a_key_as_written(tmp_path, name):
    (tmp_path / "plan.toml").write_text(TEXT.replace("seq_len = 512", f"{name} = -1"), "utf-8")
    with pytest.raises(PlanError, match=f"model.{name}: must be") as error:
        Plan.load(tmp_path / "plan.toml")
    assert error.value.faults[0].key == "model.lora_rank"
    with pytest.raises(PlanError, match="set lora_rank"):
        Plan(**TABLES, quantization="nf4")


@pytest.mark.parametrize("kind", [None, "devices", "links", "schemes", "examples", "keys"])
def test_catalog_is_the_table_of_the_list_command(simulate, kind):
    table, arguments = rh.catalog(kind), ["list", *[kind] * bool(kind)]
    assert f"{table}\n" == simulate(*arguments)[1]
    assert table.to_json() == json.loads(simulate(*arguments, "--json")[1])
    assert list(table.to_pandas()["name"]) == table.names
    assert table._repr_html_().count("<tr>") == len(table) + 1


def test_catalog_puts_current_models_first_and_shows_default_networks():
    names = rh.catalog("models").names
    assert names.index("qwen3-32b") < names.index("gpt2") < names.index("alexnet")
    h100 = next(row for row in rh.catalog("devices") if row["name"] == "h100-sxm5-80gb")
    network = Plan(**TABLES, nodes=2).cluster.network
    assert (h100["network"], 2 * h100["nics_per_gpu"]) == (network.link, network.nics_per_node)
    assert set(rh.catalog().names) == set(cli.commands["list"].params[0].type.choices)
    with pytest.raises(PlanError, match="did you mean 'devices'"):
        rh.catalog("gpus")


@pytest.mark.parametrize("example", TRAINING_EXAMPLES, ids=lambda path: path.stem)
def test_plan_displays_as_toml_that_loads_back(example, tmp_path):
    plan = Plan.load(example)
    plan.save(tmp_path / "copy.toml")
    assert (tmp_path / "copy.toml").read_text("utf-8") == f"{plan!r}\n"
    copy = Plan.load(tmp_path / "copy.toml")
    assert (copy, copy.content_hash) == (plan, plan.content_hash)
