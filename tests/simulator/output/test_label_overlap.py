"""No label of a plot overprints another, or is cut off."""

import pytest
from matplotlib.figure import Figure

from rehearsal import Plan, compare_trace, learn, simulate
from rehearsal.simulator.output.plot.breakdown import plot_breakdown
from rehearsal.simulator.output.plot.network_plot import plot_network
from rehearsal.simulator.output.plot.timeline import plot_timeline
from tests.simulator.output.label_overlap import EDGE, find_overlaps

LONG_TITLE = "A title that names the model, the cluster, the library and the date, " * 2


def test_overprinted_and_cut_labels_are_found():
    figure = Figure(figsize=(3, 2), layout="constrained")
    axes = figure.subplots()
    axes.plot([0, 1], [0, 1], label="curve")
    axes.legend(loc="center")
    axes.set_xticks([0, 0.05, 1], ["first", "second", "last"])
    axes.text(0.55, 0.5, "note", in_layout=False)
    axes.text(0.55, 0.5, "hidden", visible=False)
    figure.text(0.95, 0.7, "a long caption")
    assert sorted(map(sorted, find_overlaps(figure))) == [
        ["a long caption", EDGE],
        ["curve", "note"],
        ["first", "second"],
    ]


def plot_losses(plan, _):
    local_plan = plan.replace({"synchronization": {"scheme": "local-sgd"}, "title": LONG_TITLE[1:]})
    return learn([plan, local_plan], batches=4, rates=[0.5]).plot()


def plot_own_trace(plan, folder):
    simulate(plan).save_trace(folder / "trace.json")
    return compare_trace(plan, folder / "trace.json").plot()


@pytest.mark.parametrize(
    "draw",
    [
        lambda plan, _: plot_breakdown(simulate(plan)),
        lambda plan, _: plot_timeline(simulate(plan)),
        lambda plan, _: plot_network(plan),
        plot_own_trace,
        plot_losses,
    ],
)
def test_a_plan_with_a_long_title_has_legible_plots(draw, tmp_path):
    plan = Plan(
        title=LONG_TITLE, model="gpt2", global_=8, gpu="h100", nodes=4, link="ethernet-10"
    ).replace({"cluster.network.topology": "star"})
    assert find_overlaps(draw(plan, tmp_path)) == []
