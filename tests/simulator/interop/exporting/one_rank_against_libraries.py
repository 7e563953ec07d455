"""The programs of one-rank jobs pass the parsers of their libraries, with the job's arguments.

`make test-export` runs this file after `against_libraries.py`, which explains the setup.
"""

import json
import shlex
from contextlib import suppress

import pytest

from rehearsal import PlanError
from rehearsal.simulator.interop.exporting.one_rank import build_one_rank_job
from rehearsal.simulator.interop.exporting.one_rank_plans import (
    build_host_probe,
    build_stage_plan,
    with_layers,
)
from rehearsal.simulator.prediction.resolve import resolve_plan
from tests.simulator.interop.exporting import validators
from tests.simulator.interop.exporting.helpers import job_settings, random_supported_plans

pytestmark = pytest.mark.filterwarnings("ignore")  # about missing GPU libraries
NUM_RANDOM_PLANS = 60
NUM_JOBS = 5


def iter_programs(library):
    """Yield the plan, text and arguments of each program in the jobs of random plans."""
    jobs = []
    for plan in random_supported_plans(library, NUM_RANDOM_PLANS):
        with suppress(PlanError):  # many random layouts do not fit in memory
            jobs.append((build_stage_plan(resolve_plan(plan)), build_one_rank_job(plan)))
        if len(jobs) == NUM_JOBS:
            break
    assert len(jobs) == NUM_JOBS
    for stage_plan, job in jobs:
        for run in (run for group in job.description["groups"] for run in group):
            base = build_host_probe(stage_plan) if run["is_host_probe"] else stage_plan
            plan = with_layers(base, run["layers"]).source
            yield plan, job.programs[run["program"]], job.description["arguments"]


def check_scripts(library, check, folder):
    for plan, text, arguments in iter_programs(library):
        check(plan, text.replace('"$@"', shlex.join(arguments)), folder)


@pytest.mark.parametrize("library", ["megatron-lm", "nemo-performance"])
def test_megatron_programs_pass_its_argument_validation(library, tmp_path):
    check_scripts(library, validators.check_megatron_lm, tmp_path)


def test_torchtitan_programs_pass_its_parser(tmp_path):
    check_scripts("torchtitan", validators.check_torchtitan, tmp_path)


@pytest.mark.parametrize("library", ["torchtitan-0.4"])
def test_recipes_load_with_the_fake_backend(library):
    for plan, text, arguments in iter_programs(library):
        validators.check_torchtitan_recipe(plan, text, None)
        loader = pytest.importorskip("torchtitan.config").ConfigLoader()

        config = loader.load(["--module", "exported_script", "--config", "recipe", *arguments])

        assert config.comm.backend == "fake"


def test_transformers_programs_pass_the_validation_of_accelerate():
    for plan, text, _ in iter_programs("hf-fsdp"):
        validators.check_transformers_script(plan, text, None)


def test_deepspeed_programs_hold_a_valid_config():
    for plan, text, _ in iter_programs("deepspeed"):
        validators.check_deepspeed(plan, json.dumps(job_settings(text)["deepspeed"]), None)
