"""Plans and pipeline schedules are unchanged after being written as text and parsed."""

from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.api import simulate
from rehearsal.simulator.lowering.plan_schedule import build_plan_schedule
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.primitives.schedules.actions import Action
from tests.oracles.schedule_text import format_schedule, parse_schedule
from tests.samples.small_plans import random_plans

actions = st.builds(Action, st.integers(0, 9999), st.sampled_from("FBIW"), st.integers(0, 9999))


@given(random_plans())
@settings(derandomize=True, deadline=None, max_examples=30)
def test_a_dumped_plan_loads_as_the_same_plan(tmp_path_factory, plan):
    path = tmp_path_factory.mktemp("plans") / "plan.toml"
    path.write_text(plan.dump(), encoding="utf-8")
    loaded = Plan.load(path)
    assert loaded == plan
    assert loaded.dump() == plan.dump()
    assert loaded.content_hash == plan.content_hash


@given(random_plans())
@settings(derandomize=True, deadline=None, max_examples=10)
def test_dumped_and_reloaded_plan_gives_the_same_prediction(tmp_path_factory, plan):
    path = tmp_path_factory.mktemp("plans") / "plan.toml"
    path.write_text(plan.dump(), encoding="utf-8")
    assert simulate(Plan.load(path)).to_json() == simulate(plan).to_json()


@given(actions)
@settings(derandomize=True, deadline=None)
def test_schedule_action_parses_back_from_its_string(action):
    assert Action.parse(str(action)) == action


@given(random_plans())
@settings(derandomize=True, deadline=None, max_examples=30)
def test_schedule_survives_a_text_round_trip(plan):
    schedule = build_plan_schedule(freeze_plan(plan))
    assert parse_schedule(format_schedule(schedule)) == schedule
