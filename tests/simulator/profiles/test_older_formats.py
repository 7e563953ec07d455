"""Reading a profile of an earlier format keeps what the user stated, and drops its fit."""

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.profiles.profile_file import UnknownProfileError, load_profile
from rehearsal.simulator.profiles.slowdowns import default_parameter_values

RUN = 'origin = "given"\nstep_time_s = 2.0\nsizes = {}\nsettings = {}\nplan = ""\nfault = "clock"\n'


@pytest.fixture
def write(tmp_path):
    def write_profile(parameters, calibration="", version=9):
        path = tmp_path / "site.toml"
        header = f'format = {version}\nbasis = "ours"\nbase = "a100"\n'
        path.write_text(f"{header}[parameters]\n{parameters}\n{calibration}")
        return str(path)

    return write_profile


def format_fit(names, start="", runs="runs"):
    fit = f'[calibration]\ndevice = "a100"\nmisfit = 0.0\nnames = {names}\ncovariance = []\n'
    return f"{fit}[calibration.start]\n{start}\n[[calibration.{runs}]]\n{RUN}"


def test_values_from_before_and_after_the_fit_stay_and_the_fit_goes(write):
    fit = format_fit(["site.network", "site.host"], '"site.network" = 1.8\n"site.clock" = 1.2')
    parameters = '"site.network" = 2.0\n"site.host" = 3.0\n"site.clock" = 1.4\n"site.tcp" = 1.5'
    profile = load_profile(write(parameters, fit))
    stated = {"site.network": 1.8, "site.clock": 1.4, "site.tcp": 1.5}
    assert profile.parameters == profile.stated_parameters == stated
    assert [run.step_time_s for run in profile.calibration.runs] == [2.0]


def test_a_time_from_before_the_fit_stays(write):
    start = '"software.host_collective" = 2e-05\n"software.rl_update_host" = 0.25'
    path = write(
        '"software.host_collective" = "9 us"', format_fit(["software.host_collective"], start)
    )
    expected = {"software.host_collective": 2e-5, "software.rl_update_overhead": 0.25}
    assert load_profile(path).parameters == pytest.approx(expected)


@pytest.mark.parametrize(("version", "stated"), [(3, {}), (5, {"software.generator_wake": 2.0})])
def test_a_fit_to_rl_goes_although_it_lists_no_names(write, version, stated):
    parameters = '"software.rl_update" = 2.0\n"software.generator_wake" = "2 s"'
    path = write(parameters, format_fit([], runs="rl_runs"), version)
    assert load_profile(path).parameters == stated


def test_the_start_of_a_gh200_is_not_the_users(write):
    fit = format_fit(["site.compute"], '"site.gh200" = 1.0\n"site.compute" = 1.2')
    assert load_profile(write('"site.gh200" = 1.0\n"site.compute" = 1.3', fit)).parameters == {}


@pytest.mark.parametrize(
    ("parameter", "keys", "slowdown"),
    [  # The slowdowns are those of the last release that had these parameters.
        ('"software.fused_kernels" = 2.4', {"model": "llama3-8b", "library": "megatron-lm"}, 1.28),
        ('"software.eager_kernels" = 2.9', {"model": "llama3-8b", "library": "hf-fsdp"}, 1.27),
        ('"software.zero_3_hooks" = 6', {"library": "deepspeed", "zero": 3}, 1.45),
        ('"software.zero_3_hooks" = 2', {"library": "deepspeed", "zero": 3}, 0.53),
    ],
)
def test_a_retired_factor_keeps_its_effect(write, parameter, keys, slowdown):
    job = {"model": "qwen2.5-1.5b", "sequence_length": 2048 if "model" in keys else 256} | keys
    plan = Plan(**job, global_=8, micro=1, device="a100", gpus_per_node=8)
    ratio = (
        simulate(plan.replace(profile=write(parameter))).step_time_s / simulate(plan).step_time_s
    )
    assert ratio == pytest.approx(slowdown, rel=0.1)


def test_a_retired_time_moves_to_its_successor(write):
    path = write('"software.fixed_wake" = "2 s"\n"software.rl_update_host" = "500 ms"')
    wake_time = 2 + default_parameter_values()["software.generator_wake"]
    expected = {"software.generator_wake": wake_time, "software.rl_update_overhead": 0.5}
    assert load_profile(path).parameters == pytest.approx(expected)


def test_a_retired_parameter_at_its_default_states_nothing(write):
    parameters = '"software.fused_kernels" = 1.197\n"software.rl_update_host" = "0 s"'
    assert load_profile(write(parameters)).parameters == {}


@pytest.mark.parametrize(("value", "version"), [("2", 11), ('"slow"', 9), ("[2]", 9), ("nan", 9)])
def test_a_retired_parameter_that_cannot_be_converted_is_named(write, value, version):
    with pytest.raises(UnknownProfileError, match=r"software\.fused_kernels"):
        load_profile(write(f'"software.fused_kernels" = {value}', version=version))
