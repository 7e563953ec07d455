"""Stored files that name a profile by an alias predict what its own name does."""

import pytest

from rehearsal import Plan, catalog, simulate
from rehearsal.simulator.profiles.profile_file import load_profile

pytestmark = pytest.mark.parametrize(
    ("alias", "name"),
    [
        ("a100-2024", "a100"),
        ("a100-zero-3", "a100"),
        ("h100-2025", "h100"),
        ("h100-500w", "h100"),
        ("h100-deepspeed", "h100"),
    ],
)
JOB = {"model.name": "gpt2", "batch.global": 16, "batch.micro": 1}
PLAN = """
model = {{ name = "gpt2" }}
batch = {{ global = 8, micro = 8 }}
cluster = {{ gpu = "{}", profile = "{}" }}
"""
PROFILE = 'format = 1\nbasis = "a test"\nbase = "{}"\n[parameters]\n"site.compute" = 1.5\n'
SHEET = """
name = "mine"
profile = "{}"
memory = "80 GB"
memory_bandwidth = "2 TB/s"
fabric = "nvlink-3"
peak = {{ bf16 = "300 TFLOP/s", fp32 = "20 TFLOP/s" }}
"""


def predict(folder, gpu, profile):
    path = folder / "plan.toml"
    path.write_text(PLAN.format(gpu, profile))
    result = simulate(path)
    return result.step_time_s, result.memory_peak_bytes, result.interval_s


def test_a_stored_plan_predicts_the_same(tmp_path, alias, name):
    stored = predict(tmp_path, "b200", alias)
    assert simulate(tmp_path / "plan.toml").provenance["profile"] == name
    assert stored == predict(tmp_path, "b200", name)


def test_a_stored_profile_predicts_the_same(tmp_path, alias, name):
    for base in (alias, name):
        (tmp_path / f"{base}.toml").write_text(PROFILE.format(base))
    stored = predict(tmp_path, name, f"{alias}.toml")
    assert stored == predict(tmp_path, name, f"{name}.toml") != predict(tmp_path, name, name)
    assert load_profile(str(tmp_path / f"{alias}.toml")).bases[-1] == name


def test_a_data_sheet_may_name_an_alias(tmp_path, alias, name):
    path = tmp_path / "mine.toml"
    path.write_text(SHEET.format(alias))
    assert Plan(**JOB, gpu=str(path)).build_cluster().device.profile == name


def test_an_override_gives_the_same_plan_on_mixed_gpus(alias, name):
    groups = [{"gpu": gpu, "nodes": 1} for gpu in ("v100", "a100", "h100")]
    job = JOB | {"batch.global": 24, "cluster.groups": groups, "training.precision": "fp16"}
    plan = Plan(**job, profile=alias)
    assert plan == Plan(**job, profile=name)
    assert (plan.cluster.device, plan.cluster.profile) == (name, name)
    assert alias not in plan.dump()


def test_only_the_own_name_is_listed(alias, name):
    assert {alias, name} & {*catalog("profiles").names} == {name}
