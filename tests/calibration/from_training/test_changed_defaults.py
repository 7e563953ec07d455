"""After a default has changed, a measured plan still gets its time from the same profile."""

import json
import shutil
import tomllib
from contextlib import suppress
from dataclasses import replace
from itertools import count
from pathlib import Path

import pytest

import rehearsal as rh
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.libraries.registry import LIBRARIES, TOOLS
from rehearsal.simulator.planning.sections import network_defaults_from_profile
from rehearsal.simulator.planning.sections.section_registry import SECTIONS
from rehearsal.simulator.prediction import outdated_fit, resolve
from rehearsal.simulator.prediction.stored_measurements import load_stored_measurements
from rehearsal.simulator.prediction.sweeping import cache
from rehearsal.simulator.profiles.profile_file import load_profile
from rehearsal.topologies import catalogue
from tests.calibration.from_training.calibration_helpers import predict, step_time, with_profile
from tests.calibration.from_training.test_outdated_fit import edit, load_fit
from tests.calibration.from_training.test_rl_calibration import PLAN as RL_PLAN
from tests.calibration.from_training.test_stored_runs import (
    CONFIG,
    skip_diagnosis,  # noqa: F401 - a fixture
)

KEYS = {
    "name": "llama3-8b",
    "model.layers": 2,
    "model.vocabulary": 4096,
    "sequence_length": 2048,
    "global": 8,
    "micro": 1,
    "device": "a100",
    "nodes": 2,
    "gpus_per_node": 2,
}
NUMBERS = (0, 1, 2, 3)
RELEASES = count()


@pytest.fixture(autouse=True)
def _isolate(monkeypatch, tmp_path):
    """Keep fits under patched defaults from other tests."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


@pytest.fixture
def path(tmp_path):
    return tmp_path / "site.toml"


def make_plan(**changes):
    keys = {key: value for key, value in (KEYS | changes).items() if value is not None}
    return rh.Plan({"model": {"name": keys.pop("name")}, **keys})


def fit(plan, path, factor=1.1):
    """Calibrate on one run of a plan, and return the time of that run."""
    measured = factor * step_time(plan)
    rh.calibrate([(plan, measured)]).save(path)
    return measured


def returns(plan, path, measured):
    """Return whether a plan gets a run's time from a profile, if this is a new release."""
    with pytest.MonkeyPatch.context() as patch:
        release = str(next(RELEASES))
        for module in (outdated_fit, cache):
            patch.setattr(module, "code_version", lambda: release)
        outdated_fit._load_refit.cache_clear()
        time = predict(with_profile(plan, path)).step_time_s
    outdated_fit._load_refit.cache_clear()
    return abs(time / measured - 1) < 0.03


def set_default(patch, name, key, value):
    library = LIBRARIES[name]
    changed = replace(library, defaults=lambda plan: {**library.get_defaults(plan), key: value})
    patch.setitem(LIBRARIES, name, changed)


def list_other_values(plan, key):
    """Return values for a key, other than the one that the plan has."""
    section, _, name = key.partition(".")
    value = getattr(getattr(plan, section), name)
    if isinstance(value, float):
        return [100 * value]
    schema = SECTIONS[section].model_json_schema(by_alias=False)["properties"][name]
    values = []
    for option in schema.get("anyOf", [schema]):
        by_type = {"boolean": (True, False), "integer": NUMBERS}
        values += option.get("enum", by_type.get(option.get("type"), ()))
    return [each for each in values if each != value]


def change_each_default(name, keys, path, **layout):
    """Give a library another default for each key in turn, and return `returns` by key."""
    plan = make_plan(library=name, **layout)
    measured = fit(plan, path)
    assert returns(plan, path, measured)
    outcomes = {}
    for key in keys:
        for value in list_other_values(plan, key):
            with pytest.MonkeyPatch.context() as patch, suppress(RehearsalError):
                if not isinstance(value, float):  # a plan would need its unit
                    plan.replace({key: value})  # raises if the value has no effect on this plan
                set_default(patch, name, key, value)
                outcomes[key] = returns(make_plan(library=name, **layout), path, measured)
                break
    return outcomes


def list_default_keys(name):
    return list(LIBRARIES[name].get_defaults(dict(make_plan(library=name))))


def change_own_defaults(name, path):
    keys = list_default_keys(name)
    outcomes = change_each_default(name, keys, path)
    if others := [key for key in keys if key not in outcomes]:  # which need TP or sharding
        outcomes |= change_each_default(name, others, path, tensor=2, zero=1)
    return outcomes


@pytest.mark.parametrize("name", LIBRARIES)
def test_no_changed_default_of_a_library_loses_a_run(name, path):
    outcomes = change_own_defaults(name, path)
    assert outcomes.keys() == {*list_default_keys(name)}
    assert [key for key, is_returned in outcomes.items() if not is_returned] == []


@pytest.mark.parametrize("name", ["ddp", "megatron-lm", "torchtitan"])
def test_no_new_default_of_a_library_loses_a_run(name, path):
    keys = {key for other in LIBRARIES for key in list_default_keys(other)}
    outcomes = change_each_default(name, sorted(keys - {*list_default_keys(name)}), path)
    assert outcomes
    assert [key for key, is_returned in outcomes.items() if not is_returned] == []


@pytest.mark.parametrize(
    ("key", "value"), [("parallelism.reshard", False), ("model.attention", "materialized")]
)
def test_a_refit_follows_a_library(key, value, path, monkeypatch):
    keys = {"library": "fsdp", "link": "roce-100" if "reshard" in key else None}
    measured = fit(make_plan(**keys), path)
    set_default(monkeypatch, "fsdp", key, value)
    assert returns(make_plan(**keys), path, measured)


def test_a_stated_value_outlasts_the_default_that_it_repeated(path, monkeypatch):
    keys = {"library": "fsdp", "link": "roce-100"}
    measured = fit(make_plan(**keys, reshard=True), path)
    set_default(monkeypatch, "fsdp", "parallelism.reshard", False)
    rh.calibrate(refit=path).save(path)
    assert returns(make_plan(**keys, reshard=True), path, measured)
    assert not returns(make_plan(**keys), path, measured)  # which is another job


def test_a_refit_follows_a_tool(path, monkeypatch):
    keys = {"tool": "trl", "library": "hf-ddp", "nodes": 1}
    measured = fit(make_plan(**keys), path)
    tool = TOOLS["trl"]
    options = replace(tool.finetuning, has_checkpointing=not tool.finetuning.has_checkpointing)
    monkeypatch.setitem(TOOLS, "trl", replace(tool, finetuning=options))
    assert returns(make_plan(**keys), path, measured)


def test_a_refit_follows_the_schema(path, monkeypatch):
    measured = fit(make_plan(nodes=1), path)
    field = rh.Plan.model_fields["parallelism"]
    table = SECTIONS["parallelism"]().with_derived(recompute="full")
    try:
        with monkeypatch.context() as patch:
            patch.setattr(field, "default_factory", lambda: table)
            rh.Plan.model_rebuild(force=True)
            assert returns(make_plan(nodes=1), path, measured)
    finally:
        rh.Plan.model_rebuild(force=True)


def choose_smallest_micro_batch(patch):
    patch.setattr(resolve, "_find_fastest", lambda plan: resolve._with_micro_batches(plan, 1))


def choose_sharding(patch):
    def shard(plan):
        return resolve._with_choice(plan, plan.source.with_divided_states(3))

    patch.setattr(resolve, "_find_fastest", shard)


@pytest.mark.parametrize("change_rule", [choose_smallest_micro_batch, choose_sharding])
def test_a_refit_follows_an_automatic_choice(change_rule, path, monkeypatch):
    plan = make_plan(micro=None, sequence_length=256, link="roce-100", **{"global": 32})
    measured = fit(plan, path)
    change_rule(monkeypatch)
    assert returns(plan, path, measured)


def test_a_run_keeps_the_choices_that_only_its_own_fit_would_change(path):
    plan = make_plan(micro=None, nodes=1, **{"model.layers": 16, "global": 32})
    micro = predict(plan).plan.batch.micro
    rh.calibrate([(plan, f"{step_time(plan)} s, 78 GiB")]).save(path)
    assert predict(with_profile(plan, path)).plan.batch.micro < micro
    (run,) = load_runs(path)
    assert run.plan.batch.micro == micro
    assert not run.plan.source.is_written("batch.micro")


def test_a_run_keeps_its_number_of_nics(path, monkeypatch):
    measured = fit(make_plan(link="roce-100"), path)
    monkeypatch.setattr(network_defaults_from_profile, "count_common_nics", lambda *_: 1)
    assert make_plan(link="roce-100").cluster.network.nics_per_node == 1
    assert returns(make_plan(link="roce-100"), path, measured)


def test_a_refit_follows_the_usual_link_of_a_device(path, monkeypatch):
    measured = fit(make_plan(), path)
    monkeypatch.setattr(
        "rehearsal.simulator.profiles.device_file.get_builtin_device",
        lambda name: replace(catalogue.get_builtin_device(name), network="roce-100"),
    )
    rh.calibrate(refit=path).save(path)
    assert returns(make_plan(), path, measured)
    assert load_profile(str(path)).calibration.runs[0].network.link == "roce-100"


def test_a_run_keeps_the_link_that_it_took_from_its_profile(path):
    fit(make_plan(link="roce-100"), path)
    fit(with_profile(make_plan(**{"global": 16}), path), path, 1)
    fit(with_profile(make_plan(link="roce-200"), path), path, 1)
    links = [run.plan.cluster.network.link for run in load_runs(path)]
    assert links == ["roce-100", "roce-100", "roce-200"]


def test_a_refit_follows_a_default_of_an_rl_run(path, monkeypatch):
    measured = fit(RL_PLAN.replace(library="fsdp"), path)
    set_default(monkeypatch, "fsdp", "rollout.cuda_graph", False)
    assert returns(RL_PLAN.replace(library="fsdp"), path, measured)


def test_a_refit_follows_a_default_of_a_run_with_a_file(path, monkeypatch):
    config = path.with_name("config.json")
    config.write_text(json.dumps(CONFIG))
    plan = make_plan(library="fsdp", nodes=1)
    plan = plan.replace(model={"file": str(config), "sequence_length": 2048})
    measured = fit(plan, path)
    set_default(monkeypatch, "fsdp", "parallelism.recompute", "full")
    assert returns(plan.replace(), path, measured)


def load_runs(path):
    return load_stored_measurements(
        load_profile(str(path)).calibration, {"profile": str(path)}
    ).plans


def test_a_run_records_what_was_stated_apart_from_its_defaults(path):
    fit(make_plan(library="fsdp", micro=None, nodes=None, gpus=4), path)
    (run,) = tomllib.loads(path.read_text())["calibration"]["runs"]
    stated, defaults = tomllib.loads(run["plan"]), tomllib.loads(run["defaults"])
    assert stated["training"] == {"library": "fsdp"}
    assert stated["cluster"] == {"device": "a100", "gpus": 4, "gpus_per_node": 2}
    assert defaults["parallelism.zero"] == 3
    assert defaults.keys() >= {"batch.micro", "cluster.nodes", "cluster.network.link"}


def test_the_guesses_of_an_import_outlast_further_runs_and_a_refit(path):
    guesses = [
        {"key": "cluster.device", "value": "a100", "reason": "no GPU is named"},
        {"key": "model.sequence_length", "value": 2048, "reason": "no length is given"},
    ]
    plan = rh.Plan.from_mapping(
        tomllib.loads(make_plan().dump().partition("[parallelism]")[0])
        | {"cluster": {"device": "a100", "nodes": 2}, "imported": {"format": 3, "guesses": guesses}}
    )
    fit(plan, path)
    plan = with_profile(plan, path)
    fit(plan.replace(global_=16), path, 1)
    rh.calibrate(refit=path).save(path)
    loaded = load_runs(path)[0].plan.source
    assert loaded.imported.guesses == plan.replace().imported.guesses
    assert {guess.key for guess in loaded.imported.guesses} > {each["key"] for each in guesses}
    assert str(loaded) == str(plan.replace())


@pytest.mark.parametrize(("reshard", "num_runs"), [(None, 1), (False, 1), (True, 2)])
def test_a_new_run_replaces_that_of_its_plan_or_job(reshard, num_runs, path, monkeypatch):
    fit(make_plan(library="fsdp"), path)
    set_default(monkeypatch, "fsdp", "parallelism.reshard", False)
    fit(with_profile(make_plan(library="fsdp", reshard=reshard), path), path, 1)
    assert len(load_runs(path)) == num_runs


@pytest.mark.parametrize("name", ["pipeline-0.7", "pipeline-0.7-refitted-by-0.8"])
@pytest.mark.parametrize("is_stored", [False, True], ids=["in memory", "after a refit"])
def test_a_run_under_an_old_default_is_returned_whether_or_not_it_was_stated(
    name, is_stored, tmp_path
):
    plan, path, measured = load_fit(name, tmp_path)
    stated = plan.replace(reshard=True)
    assert step_time(stated.replace(profile=None)) > 1.2 * step_time(plan.replace(profile=None))
    if is_stored:
        rh.calibrate(refit=path).save(path)
    assert [step_time(plan), step_time(stated)] == pytest.approx([measured] * 2, rel=0.03)
    assert "--refit" not in predict(plan).text() + predict(stated).text()
    assert all("has an earlier format" in note for note in predict(plan).notes)
    assert "parallelism.reshard" in " ".join(predict(stated).notes)


@pytest.mark.parametrize("length_spread", [None, 0.6])
def test_a_default_of_only_the_first_releases_may_have_been_stated_or_not(length_spread, path):
    shutil.copy(Path(__file__).with_name("rl-format-3.toml"), path)
    edit(path, r"\[rollout\]", r"[rollout]\\nlength_spread = 0.6")
    (run,) = load_runs(path)
    plan = run.plan.source.replace(length_spread=length_spread)
    assert step_time(plan) == pytest.approx(run.record.step_time_s, rel=1e-3)


def test_a_plan_that_states_an_old_default_replaces_its_run(tmp_path):
    plan, path, measured = load_fit("pipeline-0.7", tmp_path)
    rh.calibrate([(plan.replace(reshard=True), measured)]).save(path)
    assert len(load_runs(path)) == 1
    assert returns(plan.replace(reshard=True), path, measured)
    assert not returns(plan, path, measured)


def test_an_old_profile_keeps_what_it_shows_to_be_stated(tmp_path):
    plan, path, measured = load_fit("resharding-0.8", tmp_path)
    assert load_runs(path)[0].plan.source.is_written("parallelism.reshard")
    assert not returns(plan.replace(reshard=None), path, measured)


def test_an_old_profile_follows_a_later_default(tmp_path, monkeypatch):
    plan, path, measured = load_fit("resharding-0.8", tmp_path)
    set_default(monkeypatch, "torchtitan", "training.offload", True)
    assert returns(plan.replace(), path, measured)


def test_a_choice_in_an_old_profile_may_have_been_stated_or_not(tmp_path, monkeypatch):
    plan, path, measured = load_fit("automatic-0.8", tmp_path)
    micro = load_runs(path)[0].plan.batch.micro
    choose_smallest_micro_batch(monkeypatch)
    assert returns(plan, path, measured)
    assert returns(plan.replace(micro=micro), path, measured)
    assert not returns(plan.replace(micro=1), path, measured)  # which the run cannot have stated
    assert len(rh.calibrate([(plan, 1.2 * measured)]).runs) == 2  # which may be another job
    assert len(rh.calibrate([(plan, measured)]).runs) == 1
