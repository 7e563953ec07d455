"""A tool's record overrides its library's defaults, layouts and option names."""

import tomllib
from dataclasses import replace

import pytest

from rehearsal import Plan, export_plan, search
from rehearsal.simulator.planning.libraries.plan_defaults import check_library_support
from rehearsal.simulator.planning.libraries.registry import LIBRARIES, TOOLS
from rehearsal.simulator.planning.libraries.tool_record import Backend, Tool
from rehearsal.simulator.prediction.assumptions.listing import iter_library_defaults
from rehearsal.simulator.prediction.oom_remedies import find_remedies
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.unused_keys import find_unused_keys
from tests.paths import ROOT

MADE_UP = Backend(
    defaults={"parallelism.recompute": "full"},
    support=replace(LIBRARIES["hf-fsdp"].support, zero_stages=(3,), features=()),
    memory_options={"batch.micro": "samples_per_gpu: {value}", "model.kernels": None},
)
WITHOUT_TOOL = {"training.tool": None}


@pytest.fixture
def plan(monkeypatch):
    """A plan with a made-up tool. It borrows a name, since the schema is fixed at import."""
    monkeypatch.setitem(TOOLS, "trl", Tool(name="made-up", backends={"hf-fsdp": MADE_UP}))
    return Plan(
        model={"name": "llama3.2-1b", "sequence_length": 2048},
        batch={"global": 64, "micro": 1},
        training={"library": "hf-fsdp", "tool": "trl"},
        cluster={"device": "a10g", "gpus_per_node": 2},
    )


def test_defaults_override_the_librarys_but_not_the_plans(plan):
    assert plan.replace(WITHOUT_TOOL).parallelism.recompute == "none"
    assert plan.parallelism.recompute == "full"
    assert plan.replace({"parallelism.recompute": "none"}).parallelism.recompute == "none"
    assert 'with tool = "trl"' in next(iter_library_defaults(plan)).description


def test_dumped_plan_keeps_the_tool_and_its_defaults(plan):
    again = Plan.from_mapping(tomllib.loads(plan.dump()))

    assert (again.training.tool, again.parallelism.recompute) == ("trl", "full")


def test_export_states_the_defaults(plan):
    explicit = plan.replace({**WITHOUT_TOOL, "parallelism.recompute": "full"})

    # Only the header differs, which names the tool because no option carries it.
    exported = export_plan(plan).replace('#   training.tool = "trl"\n', "")

    assert exported == export_plan(explicit) != export_plan(plan.replace(WITHOUT_TOOL))


def test_layout_limits_reach_the_support_check(plan):
    plan = plan.replace({"parallelism.zero": 2})

    (issue,) = check_library_support(plan)

    assert "made-up on hf-fsdp" in issue.problem
    assert not check_library_support(plan.replace(WITHOUT_TOOL))


def test_layout_limits_reach_search(plan):
    def find_zero_stages(searched):
        return {point.plan.parallelism.zero for point in search(searched, fresh=True).ranked}

    assert find_zero_stages(plan) == {3}
    assert 2 in find_zero_stages(plan.replace(WITHOUT_TOOL))


def test_option_names_reach_oom_advice(plan):
    def list_options(advised):
        remedies = find_remedies(predict(advised))
        return " ".join(option for remedy in remedies for option in remedy.options)

    plan = plan.replace({"batch.micro": 8, "parallelism.recompute": "full"})
    with_tool, without_tool = list_options(plan), list_options(plan.replace(WITHOUT_TOOL))

    assert "samples_per_gpu: " in with_tool
    for option in ("--per_device_train_batch_size", "--use_liger_kernel"):
        assert option in without_tool
        assert option not in with_tool


def test_tool_has_no_effect_with_another_library(plan):
    plan = plan.replace({"training.library": "hf-ddp"})

    assert plan.parallelism.recompute == "none"
    assert not check_library_support(plan)
    assert "not a library that this tool" in find_unused_keys(resolve_plan(plan))["training.tool"]


@pytest.mark.parametrize("tool", TOOLS.values(), ids=TOOLS)
def test_manual_lists_the_libraries_of_each_tool(tool):
    rows = (ROOT / "docs/libraries.md").read_text().partition("## Tools")[2].splitlines()
    row = next(row for row in rows if row.startswith("|") and f"`{tool.family}`" in row)

    assert tool.backends.keys() <= LIBRARIES.keys()
    assert set(row.split("|")[2].replace("`", "").replace(",", "").split()) == set(tool.backends)
