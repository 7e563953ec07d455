"""Any value in a profile, device or graph file is either usable, or refused with its location."""

import json
import math
import re
from copy import deepcopy
from types import NoneType
from typing import get_args

import pytest

from rehearsal import Plan, PlanError, simulate
from rehearsal.simulator.planning.text.toml_writer import to_toml
from rehearsal.simulator.profiles.profile_schema import PROFILE_FORMAT_VERSION, ProfileKeys
from rehearsal.simulator.profiles.slowdowns import slowdown_parameters
from rehearsal.topologies.device_schema import DataSheet
from tests.calibration.from_training.calibration_helpers import exit_code

BAD_VALUES = [0, -1, math.nan, "text", [0], {"a": 0}]
BAD_QUANTITIES = ["0 s", "0 B"]
CITATION = {"name": "a", "locator": "b"}
DEVICE = {"name": "mine", "memory": "80 GB", "memory_bandwidth": "2 TB/s", "fabric": "nvlink-3"}
DEVICE |= {"peak": {"bf16": "300 TFLOP/s", "fp32": "20 TFLOP/s"}, "source": CITATION}
LINK = {"efficiency": 0.92, "start": "20 us", "hop": "5 us", "transfer": "20 us"}
RUN = {"origin": "given", "step_time_s": 1.0, "plan": "", "sizes": {"gpus": 1.0}}
RUN |= {"settings": {"zero": "0"}, "components_s": {}, "phases_s": {"update": 1.0}}
TABLES = {
    "constants": {},
    "software": {},
    "parameters": dict.fromkeys(slowdown_parameters()),
    "links": {"infiniband-ndr": LINK},
    "host": {"device": "9 GB/s", "root": "9 GB/s", "per_root": 2, "sum": "9 GB/s"},
    "error": {"families": ["llama"], "low": -0.1, "high": 0.1},
    "device": DEVICE,
    "kernels": {
        "bf16": {
            "start": "5 us",
            "rate": "300 TFLOP/s",
            "bandwidth": "2 TB/s",
            "points": {"product forward": [[8, 64, 64, 1, 65536, 20480, 1e-5]]},
        }
    },
    "calibration": {
        "device": "h100-sxm5-80gb",
        "runs": [RUN],
        "parameters": {"site.host": 1.1},
        "spreads": {"site.host": 0.5},
    },
}
PLAN = {
    "model": {"name": "qwen3-30b-a3b", "layers": 1, "sequence_length": 256},
    "batch": {"global": 4, "micro": 1},
    "parallelism": {"expert": 4},
    "cluster": {"device": "h100", "nodes": 2, "gpus_per_node": 2},
}
PLAN["cluster"]["network"] = {"link": "infiniband-ndr"}


def iter_paths(annotation, sample, path=()):
    """Yield the path of every key that a schema declares, and of every entry of a sample."""
    if NoneType in get_args(annotation):
        annotation = get_args(annotation)[0]
    if fields := getattr(annotation, "model_fields", None):
        children = {name: field.annotation for name, field in fields.items()}
    else:
        keys = range(len(sample)) if isinstance(sample, list) else sample
        children = dict.fromkeys(keys, (get_args(annotation) or (None,))[-1])
    for key, child in children.items():
        yield (*path, key)
        entry = sample[key] if isinstance(sample, list) else sample.get(key)
        if isinstance(entry, dict | list):
            yield from iter_paths(child, entry, (*path, key))


def with_value(document, path, value):
    document = table = deepcopy(document)
    for key in path[:-1]:
        table = table[key]
    table[path[-1]] = value
    return document


def find_problems(folder, key, document, paths):
    """Return the bad values that neither give a report nor an error with their key and line."""
    problems = []
    cases = [(path, value) for path in paths for value in (*BAD_VALUES, *BAD_QUANTITIES)]
    for number, (path, value) in enumerate(cases):
        file = folder / f"file{number}.toml"  # profiles are cached by name
        file.write_text(to_toml(with_value(document, path, value)))
        try:
            result = simulate(with_value(PLAN, ("cluster", key), str(file)), engine="analytical")
            is_right = all(0 < time < math.inf for time in (result.step_time_s, *result.interval_s))
        except PlanError as error:
            is_right = re.search(rf"{file.name}:\d+:\d+: {path[0]}", str(error))
            result = error
        except Exception as error:  # noqa: BLE001 - the finding
            is_right, result = False, error
        if not is_right:
            problems.append(f"{path} = {value}: {result!r}"[:250])
    return problems


@pytest.mark.parametrize("table", TABLES)
def test_every_key_of_a_profiles_tables_is_usable_or_refused(tmp_path, table):
    sample = {} if table == "parameters" else TABLES[table]
    document = {"format": PROFILE_FORMAT_VERSION, "basis": "b", "base": "h100", table: sample}
    paths = iter_paths(ProfileKeys.model_fields[table].annotation, TABLES[table], (table,))
    key = "device" if table == "device" else "profile"
    assert find_problems(tmp_path, key, document, paths) == []


def test_every_key_of_an_earlier_fit_is_usable_or_refused(tmp_path):
    run = RUN | {"fault": "", "network": {"link": "roce-25", "nodes": 2, "slowdown": 2.0}}
    fit = {"device": "h100-sxm5-80gb", "names": ["site.host"], "runs": [run]}
    document = {"format": 5, "basis": "b", "base": "h100", "calibration": fit}
    paths = [("calibration", key) for key in (*fit, "rl_runs")]
    paths += [("calibration", "runs", 0), *(("calibration", "runs", 0, key) for key in run)]
    assert find_problems(tmp_path, "profile", document, paths) == []


def test_every_top_level_key_of_a_profile_is_usable_or_refused(tmp_path):
    document = {"format": 5, "basis": "b", "base": "h100"}
    assert find_problems(tmp_path, "profile", document, iter_paths(ProfileKeys, document)) == []


def test_every_key_of_a_data_sheet_is_usable_or_refused(tmp_path):
    assert find_problems(tmp_path, "device", DEVICE, iter_paths(DataSheet, DEVICE)) == []


def test_invalid_parameter_is_reported_on_its_own_line(tmp_path):
    path = tmp_path / "site.toml"
    path.write_text('basis = ""\nbase = "h100"\n[parameters]\n"site.gemm" = 1\n"site.host" = 0')
    with pytest.raises(PlanError, match=r"site.toml:5:1: parameters.site.host: must be above"):
        simulate(with_value(PLAN, ("cluster", "profile"), str(path)))


@pytest.mark.parametrize("key", ["nics", "efficiency"])
def test_zero_in_a_link_exits_with_its_key_and_line(tmp_path, capsys, key):
    profile, plan = tmp_path / "links.toml", tmp_path / "plan.toml"
    links = {"infiniband-ndr": LINK | {key: 0}}
    profile.write_text(to_toml({"format": 4, "basis": "edited", "base": "h100", "links": links}))
    plan.write_text(to_toml(PLAN))
    line = profile.read_text().splitlines().index(f"{key} = 0") + 1
    assert exit_code([plan, "--set", f"cluster.profile={profile}"]) == 2
    expected = f"links.toml:{line}:1: links.infiniband-ndr.{key}: must be above zero"
    assert expected in " ".join(capsys.readouterr().err.split())


@pytest.mark.parametrize("value", [*BAD_VALUES, False, "0 GB/s", "-1 us"], ids=str)
@pytest.mark.parametrize("key", ["bandwidth", "speed", "latency"])
def test_invalid_attribute_of_a_graph_is_refused_with_its_edge(tmp_path, key, value):
    path = tmp_path / "graph.json"
    edges = [{"source": "a", "target": "b", key: value}]
    path.write_text(json.dumps({"nodes": [{"id": "a"}, {"id": "b"}], "edges": edges}))
    network = {"link": "infiniband-ndr", "topology": "file", "file": str(path)}
    with pytest.raises(PlanError, match=f"edge 'a' – 'b': {key}: .*(expected|write)"):
        simulate(Plan.from_mapping(with_value(PLAN, ("cluster", "network"), network)))
