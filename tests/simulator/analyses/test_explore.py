"""The panel of `explore`, driven through its widgets. `test_jupyterlab.py` uses a browser."""

import html
import re
import sys
from base64 import b64decode

import ipywidgets
import pytest

from rehearsal import Plan, PlanError, catalog, explore, search, simulate
from rehearsal.simulator.analyses.exploring.controls import SCHEME_KEY, TOPOLOGY_KEY, build_controls
from rehearsal.simulator.analyses.exploring.plan_edits import apply_edits
from rehearsal.simulator.errors import MissingOptional
from rehearsal.units import format_dollars, format_duration, format_quantity
from tests.paths import ROOT

PLANS = ROOT / "plans"
README_PLAN = Plan.load(PLANS / "llama3-70b-64gpu.toml")
SMALL_PLAN = Plan(model="llama3.2-1b", batch={"global": 16}, gpu="h100", gpus_per_node=4)
MARKUP = '<img src=x onerror="alert(1)">'


class User:
    """Works a panel by the labels that it shows."""

    def __init__(self, plan, **options):
        self.panel = explore(plan, **options)
        self.widgets = [self.panel.widget]
        for widget in self.widgets:
            self.widgets += getattr(widget, "children", ())

    def find(self, label):
        (widget,) = (each for each in self.widgets if getattr(each, "description", "") == label)
        return widget

    def set(self, label, value):
        self.find(label).value = str(value)

    def sees(self, label):
        return self.find(label).layout.display != "none"

    @property
    def html(self):
        return "".join(w.value for w in self.widgets[2:] if isinstance(w, ipywidgets.HTML))

    @property
    def text(self):
        return " ".join(html.unescape(re.sub("<[^>]*>", " ", self.html)).split())

    @property
    def has_error(self):
        return 'role="alert"' in self.html


@pytest.mark.parametrize(
    ("label", "key", "value"),
    [
        ("model", "model.name", "llama2-70b"),
        ("GPU", "cluster.device", "b200-sxm-180gb"),
        ("nodes", "cluster.nodes", 16),
        ("network", "cluster.network.link", "ethernet-100"),
        ("global batch", "batch.global", 256),
        ("TP", "parallelism.tensor", 8),
        ("ZeRO stage", "parallelism.zero", 0),
        ("USD/GPU-hour", "run.price", 1.5),
        ("topology", "cluster.network.topology", "star"),
        ("tokens to train", "run.tokens", 2e12),
    ],
)
def test_a_change_shows_what_simulate_predicts_beside_the_baseline(label, key, value):
    plan = README_PLAN.replace(tokens=1e12)
    user = User(plan)

    user.set(label, value)

    changed = plan.replace({key: value})
    assert (user.panel.plan, user.panel.baseline) == (changed, plan)
    result, baseline = simulate(changed), simulate(plan)
    assert f"step time {format_quantity(result.step_time_s, 's')}" in user.text
    assert f"duration {format_duration(result.cost.time_s)}" in user.text
    assert f"cost {format_dollars(result.cost.money)}" in user.text
    assert f"baseline: {format_dollars(baseline.cost.money)}" in user.text
    compute_times = (format_quantity(each.breakdown.compute_s, "s") for each in (result, baseline))
    assert f"compute {' '.join(compute_times)}" in user.text


def test_a_plan_with_gpus_has_their_control_and_either_count_replaces_the_other():
    user = User(Plan(model="gpt2", global_=32, device="h100", gpus=4, gpus_per_node=8))
    assert (user.find("GPUs").value, user.find("GPUs per node").value) == ("4", "8")

    for label, value, num_gpus in (("GPUs", 16, 16), ("nodes", 4, 32), ("GPUs", 2, 2)):
        user.set(label, value)
        assert not user.has_error
        assert user.panel.plan.cluster.num_devices == num_gpus


def test_assumed_run_length_is_labelled_and_stays_out_of_the_plan():
    user = User(README_PLAN)
    cost = simulate(README_PLAN.replace(tokens=100e9)).cost

    assert "100 B tokens (assumed)" in user.text
    assert format_dollars(cost.money) in user.text
    user.set("tokens to train", "1e12")
    user.set("tokens to train", "")
    assert user.panel.plan == README_PLAN


def test_oom_a_missing_price_and_an_endless_run_are_said():
    user = User(README_PLAN.replace(tokens=1e12), keys=["node_mtbf"])
    user.set("micro-batch", 4)
    assert "memory OOM" in user.text
    assert "if it fit" in user.text
    assert "remedy with batch.micro = 1" in user.text
    user.set("GPU", "tpu-v5p")
    assert "cost no price" in user.text
    user.set("node_mtbf", "1 s")
    assert "duration endless" in user.text


def test_invalid_settings_keep_the_plan_and_the_controls_until_they_are_valid():
    user = User(README_PLAN)
    user.set("global batch", 256)
    last_valid = user.panel.plan

    user.set("nodes", 2)

    with pytest.raises(PlanError) as raised:
        last_valid.replace(nodes=2)
    assert raised.value.faults[0].problem in user.text
    assert (user.panel.plan, user.find("nodes").value) == (last_valid, "2")
    user.set("CP", 1)
    assert not user.has_error
    assert user.panel.plan == last_valid.replace(nodes=2, cp=1)


def test_keys_that_a_change_unsets_are_named_and_return_when_it_is_undone():
    plan = README_PLAN.replace({"model.layers": 40, "run.tokens": 1e12, "run.price": 1.5})
    user = User(plan)

    user.set("model", "llama3-8b")
    user.set("GPU", "b200-sxm-180gb")

    for key in ("model.layers", "run.price", "parallelism.virtual_stages"):
        assert f"{key} is left out" in user.text
        assert not user.panel.plan.is_written(key)
    assert user.find("schedule").value == "1f1b"
    user.set("model", "llama3-70b")
    user.set("GPU", "h100")
    assert repr(user.panel.plan) == repr(plan)


def test_a_written_dp_size_follows_the_node_count():
    user = User(README_PLAN.replace(dp=2))
    user.set("nodes", 16)
    assert user.panel.plan.parallelism.data == 4


def test_scheme_controls_appear_with_their_scheme_and_its_keys_leave_with_it():
    user = User(SMALL_PLAN.replace(scheme="diloco", **{"synchronization.period": 4}))
    assert user.sees("period")
    user.set("scheme", "all-reduce")
    assert not user.has_error
    assert not user.sees("period")
    user.set("scheme", "local-sgd")
    assert user.panel.plan.synchronization.period == 4


def test_pinning_replaces_the_baseline_and_going_back_clears_an_error():
    user = User(SMALL_PLAN)
    user.set("global batch", 32)
    user.find("Pin as baseline").click()
    user.set("TP", 3)

    user.find("Back to baseline").click()

    assert user.panel.plan == user.panel.baseline == SMALL_PLAN.replace(global_=32)
    assert user.find("TP").value == "1"
    assert not user.has_error


def test_best_layout_is_that_of_search_even_from_an_invalid_one():
    user = User(SMALL_PLAN.replace(tp=4))
    user.set("GPUs per node", 2)
    assert user.has_error

    user.find("Find best layout").click()

    assert not user.has_error
    assert user.panel.plan == search(SMALL_PLAN.replace(tp=4), overrides={"gpus_per_node": 2}).best
    assert user.find("micro-batch").value == str(user.panel.plan.batch.micro)
    user.set("global batch", 64)
    assert user.panel.plan.batch.global_ == 64


def test_a_search_that_finds_nothing_says_so_and_keeps_the_plan():
    plan = Plan(model="llama3-405b", batch={"global": 1}, gpu="h100")
    user = User(plan)
    user.find("Find best layout").click()
    assert user.has_error
    assert " ".join(search(plan).answer.split()) in user.text
    assert user.panel.plan == plan


def test_users_text_stays_text():
    user = User(SMALL_PLAN.replace(title=MARKUP))
    user.set("nodes", MARKUP)
    assert "<img" not in user.html
    assert user.text.count("<img src=x") == 2  # in the message and in the plan


@pytest.mark.parametrize(
    "name",
    ["alexnet-8k20-hybrid", "diloco-intellect-1", "gpt-1.3b-leaf-spine", "hogwild-rcv1-10threads"],
)
def test_other_kinds_of_job_open_unchanged_and_follow_the_batch_size(name):
    plan = Plan.load(PLANS / f"{name}.toml")
    user = User(PLANS / f"{name}.toml")
    assert user.panel.plan == plan
    user.set("global batch", 2 * plan.batch.global_)
    assert user.panel.plan == plan.replace(global_=2 * plan.batch.global_)


def test_dpo_plan_keeps_its_objective():
    plan = SMALL_PLAN.replace({"training.objective": "dpo"})
    user = User(plan)
    user.set("model", "llama3.2-3b")
    result = simulate(plan.replace(model="llama3.2-3b"))
    assert f"step time {format_quantity(result.step_time_s, 's')}" in user.text


def test_rl_plan_has_controls_for_generation_and_shows_its_phases():
    rollout = {"prompts": 8, "samples_per_prompt": 4, "prompt_length": 200}
    rollout |= {"response_length": 300, "max_response_length": 1000}
    plan = SMALL_PLAN.replace({"training.objective": "grpo", "rollout": rollout})
    user = User(plan)
    assert "1,000 steps (assumed)" in user.text
    assert user.find("mean response").value == "300"

    user.set("own GPUs", 2)
    user.set("max staleness", 1)

    changed = plan.replace({"rollout.gpus": 2, "rollout.max_staleness": 1})
    assert user.panel.plan == changed
    times = (simulate(each).rollout.phases.generation_s for each in (changed, plan))
    assert f"generation {' '.join(format_quantity(time, 's') for time in times)}" in user.text
    assert "one step off" in user.text


def test_plan_on_two_sites_has_controls_for_their_link():
    sites = {"count": 2, "bandwidth": "10 GB/s", "latency": "10 ms"}
    plan = SMALL_PLAN.replace({"nodes": 2, "cluster.sites": sites})
    user = User(plan)
    assert user.find("latency").value == "10 ms"
    user.set("bandwidth", "1 Gbit/s")
    assert user.panel.plan == plan.replace({"cluster.sites.bandwidth": "1 Gbit/s"})


def test_relaxed_scheme_starts_with_a_worker_per_node_and_a_period_that_can_be_changed():
    plan = SMALL_PLAN.replace(nodes=2, link="ethernet-10")
    user = User(plan)

    user.set("scheme", "diloco")

    assert "synchronization.period = 100, synchronization.workers = 2" in user.text
    assert simulate(user.panel.plan).step_time_s < simulate(plan).step_time_s / 2
    user.set("nodes", 4)
    user.set("period", 1)  # the plan's own default
    assert user.panel.plan == plan.replace(nodes=4, scheme="diloco", workers=4, period=1)
    user.set("scheme", "all-reduce")
    assert user.panel.plan == plan.replace(nodes=4)


@pytest.mark.parametrize(
    "changes",
    [
        {"library": "torchtitan"},
        {"model.name": "mixtral-8x7b", "ep": 8},
        {"cluster.network": {"topology": "fat-tree", "k": 4}},
    ],
    ids=str,
)
def test_every_topology_and_scheme_of_the_menus_gives_a_valid_plan(changes):
    plan = SMALL_PLAN.replace(changes, nodes=4)
    menus = {each.key: each.choices for group in build_controls(plan).values() for each in group}
    for key in (SCHEME_KEY, TOPOLOGY_KEY):
        for value in menus[key]:
            edited = apply_edits(plan, {key: value}).plan
            # HOGWILD! needs one node, and synchronous servers do not support experts.
            is_unsupported = value == "hogwild" or (value == "parameter-server" and "ep" in changes)
            assert is_unsupported or isinstance(edited, Plan), edited


def test_a_relaxed_scheme_gets_one_worker_per_site():
    sites = {"count": 2, "bandwidth": "10 GB/s", "latency": "10 ms"}
    plan = SMALL_PLAN.replace({"nodes": 4, "cluster.sites": sites})
    assert apply_edits(plan, {SCHEME_KEY: "diloco"}).plan.synchronization.workers == 2


def test_topology_controls_appear_with_the_network_that_has_them():
    user = User(SMALL_PLAN)
    assert not user.sees("topology")
    user.set("nodes", 4)
    user.set("topology", "leaf-spine")
    user.set("oversubscribed", 4)
    assert user.panel.plan.cluster.network.oversubscription == 4
    assert not user.sees("queue pairs")
    user.set("multipath", "hashed")
    user.set("queue pairs", 4)
    assert user.panel.plan.cluster.network.queue_pairs == 4
    user.set("topology", "ring")
    assert not user.has_error
    assert not user.sees("oversubscribed")


def test_a_price_needs_no_run_length_and_does_not_pass_to_another_gpu():
    user = User(SMALL_PLAN)
    user.set("USD/GPU-hour", 1.5)
    assert user.panel.plan == SMALL_PLAN.replace(price=1.5, tokens=100e9)
    assert "$1.50 per GPU-hour" in user.text
    user.set("GPU", "b200-sxm-180gb")
    assert user.panel.plan == SMALL_PLAN.replace(gpu="b200-sxm-180gb")


@pytest.mark.parametrize(
    ("label", "kind", "newest_first"),
    [
        ("GPU", "devices", ["b200-sxm-180gb", "h100-sxm5-80gb", "a100-sxm4-80gb", "k80", "anna"]),
        (
            "network",
            "links",
            ["infiniband-ndr", "roce-400", "infiniband-edr", "ethernet-1", "ici-v5p"],
        ),
        (
            "model",
            "models",
            ["gemma4-31b", "qwen3-32b", "llama3-8b", "llama2-7b", "gpt2", "alexnet"],
        ),
    ],
)
def test_menus_and_lists_put_current_hardware_first(label, kind, newest_first):
    menu = [name for name, _ in User(SMALL_PLAN).find(label).options]
    for names in (menu, catalog(kind).names):
        assert sorted(newest_first, key=names.index) == newest_first
        assert names.index(newest_first[0]) < 8


def test_unknown_key_and_missing_extra_are_our_errors(monkeypatch):
    with pytest.raises(PlanError, match="optimiser"):
        explore(SMALL_PLAN, keys=["optimiser"])
    monkeypatch.setitem(sys.modules, "ipywidgets", None)
    with pytest.raises(MissingOptional, match="pip install ipywidgets"):
        explore(SMALL_PLAN)


def test_a_plans_own_graph_can_be_chosen_again():
    path = {"name": "lab", "edges": [[0, 1], [1, 2], [2, 3]]}
    user = User(SMALL_PLAN.replace(nodes=4, gpus_per_node=1, topology=path))
    before = user.panel.plan
    user.set("topology", "ring")
    assert user.panel.plan != before
    user.set("topology", "lab")
    assert user.panel.plan == before


def test_a_relaxed_scheme_is_drawn_above_its_baseline():
    user = User(SMALL_PLAN)
    assert "<img" not in user.html
    user.set("scheme", "local-sgd")
    (data,) = re.findall(r'<img class="workers"[^>]* src="[^,]*,([^"]*)"', user.html)
    headings = re.findall(r">(current|baseline), ([\w-]+)", b64decode(data).decode())
    assert headings == [("current", "local-sgd"), ("baseline", "all-reduce")]
