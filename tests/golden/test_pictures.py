"""Every picture as it was when somebody last looked at it, with a tolerance.

`python -m tests.golden.test_pictures` draws all of them anew: look at each of
`tests/golden/pictures` before it is committed. The page is compared where there is a
browser.
"""

import shutil
import subprocess
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path

import numpy as np
import pytest
from matplotlib.image import imread, imsave

import rehearsal
from rehearsal import Plan, Result
from rehearsal.simulator.output.plot import plot_breakdown, plot_network, plot_timeline
from rehearsal.simulator.prediction.results.links import utilization

ROOT = Path(__file__).parents[2]
KEPT = Path(__file__).parent / "pictures"
BROWSER = shutil.which("chromium") or shutil.which("google-chrome")
WIDTH = 360  # of a kept picture, in pixels
TOLERANCE = 0.05  # mean difference of grey, from 0 to 1, where there is ink


@cache
def predicted(name: str) -> Result:
    return rehearsal.simulate(plan_of(name))


def plan_of(name: str) -> Plan:
    return Plan.load(ROOT / "plans" / f"{name}.toml")


def breakdown(path: Path) -> None:
    plot_breakdown(predicted("gpt-175b-512gpu"), path)


def timeline(path: Path) -> None:
    plot_timeline(predicted("gpt-175b-512gpu"), path)


def network(path: Path) -> None:
    result = predicted("gpt-1.3b-leaf-spine")
    plot_network(result.plan, path, utilization=utilization(result))


def comparison(path: Path) -> None:
    plan = plan_of("llama3-8b-8gpu")
    rehearsal.compare(plan, plan.replace({"parallelism.tensor": 4})).plot(path)


def scaling(path: Path) -> None:
    plan = plan_of("resnet50-16gpu-ethernet")
    rehearsal.scale(plan, {"cluster.nodes": [1, 2, 4, 8]}).plot(path)


def splits(path: Path) -> None:
    over = {"parallelism.tensor": [4, 8], "parallelism.pipeline": [8, 16]}
    rehearsal.scale(plan_of("gpt-175b-512gpu"), over).plot(path)


def learning(path: Path) -> None:
    plan = plan_of("resnet50-16gpu-ethernet")
    local = plan.replace({"synchronization": {"scheme": "local-sgd", "period": 8}})
    rehearsal.learn([plan, local], batches=20, rates=[0.5]).plot(path)


PICTURES = (breakdown, timeline, network, comparison, scaling, splits, learning)


def page(path: Path) -> None:
    """The page as a browser shows it."""
    source = path.with_suffix(".html")
    predicted("mlp-1gpu-small").to_html(source)
    subprocess.run(
        [
            *(str(BROWSER), "--headless", "--disable-gpu", "--no-first-run"),
            *("--disable-background-networking", "--disable-sync", "--disable-quic"),
            *("--disable-component-update", f"--user-data-dir={path.parent / 'user'}"),
            *("--hide-scrollbars", "--window-size=900,2400", f"--screenshot={path}"),
            *(["--no-sandbox"] if Path.home() == Path("/root") else []),
            source.as_uri(),
        ],
        check=True,
        capture_output=True,
        timeout=120,
    )


def thumbnail(path: Path) -> np.ndarray:
    """Grey of a picture in few pixels, each the mean of a square."""
    grey = imread(path)[..., :3].mean(axis=2)
    side = grey.shape[1] // WIDTH
    rows, columns = (length // side for length in grey.shape)
    squares = grey[: rows * side, : columns * side].reshape(rows, side, columns, side)
    return squares.mean(axis=(1, 3))


def drawn(draw: Callable[[Path], None], folder: Path) -> np.ndarray:
    path = folder / f"{draw.__name__}.png"
    draw(path)
    return thumbnail(path)


def difference(found: np.ndarray, kept: np.ndarray) -> float:
    """Mean difference over pixels that either has ink in."""
    assert found.shape == kept.shape
    inked = np.minimum(found, kept) < 0.98
    return float(np.abs(found - kept)[inked].mean())


def assert_like_kept(found: np.ndarray, name: str) -> None:
    kept = imread(KEPT / f"{name}.png")[..., 0]
    assert difference(found, kept) < TOLERANCE, f"look at {name}, then draw it anew"


@pytest.mark.parametrize("draw", PICTURES, ids=lambda draw: draw.__name__)
def test_a_picture_looks_as_it_did(draw, tmp_path):
    assert_like_kept(drawn(draw, tmp_path), draw.__name__)


@pytest.mark.skipif(BROWSER is None, reason="no chromium or google-chrome on the path")
def test_the_page_looks_as_it_did(tmp_path):
    assert_like_kept(drawn(page, tmp_path), "page")


def test_another_picture_is_told_apart():
    one, other = (imread(KEPT / f"{n}.png")[..., 0] for n in ("scaling", "splits"))
    rows, columns = map(min, one.shape, other.shape)
    cut = slice(rows), slice(columns)
    assert difference(one[cut], other[cut]) > 2 * TOLERANCE


def draw_anew(folder: Path) -> Iterator[Path]:
    for draw in (*PICTURES, page) if BROWSER else PICTURES:
        path = KEPT / f"{draw.__name__}.png"
        imsave(path, drawn(draw, folder), cmap="gray", vmin=0, vmax=1)
        yield path


if __name__ == "__main__":
    import tempfile

    with tempfile.TemporaryDirectory() as place:
        for made in draw_anew(Path(place)):
            print(made)  # noqa: T201
