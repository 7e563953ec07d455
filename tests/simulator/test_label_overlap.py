"""No label of a plot overprints another, or is cut off."""

from matplotlib.figure import Figure

from tests.simulator.label_overlap import EDGE, find_overlaps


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
