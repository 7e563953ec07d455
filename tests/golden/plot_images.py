"""Draw the plots that have reference images, and compare them as thumbnails."""

import shutil
import subprocess
from collections.abc import Callable
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
from matplotlib.image import imread, imsave

import rehearsal
from rehearsal import Plan, Result
from rehearsal.simulator.output.plot.breakdown import plot_breakdown
from rehearsal.simulator.output.plot.network_plot import plot_network
from rehearsal.simulator.output.plot.timeline import plot_timeline
from rehearsal.simulator.prediction.results.prediction import get_link_load

ROOT = Path(__file__).parents[2]
REFERENCE_DIR = Path(__file__).parent / "pictures"
BROWSER = shutil.which("chromium") or shutil.which("google-chrome")
THUMBNAIL_WIDTH = 360  # pixels
TOLERANCE = 0.05  # mean grey difference, from 0 to 1, over non-white pixels


@cache
def cached_result(name: str) -> Result:
    return rehearsal.simulate(load_example_plan(name))


def load_example_plan(name: str) -> Plan:
    return Plan.load(ROOT / "plans" / f"{name}.toml")


def breakdown(path: Path) -> None:
    plot_breakdown(cached_result("gpt-175b-512gpu"), path)


def timeline(path: Path) -> None:
    plot_timeline(cached_result("gpt-175b-512gpu"), path)


def network(path: Path) -> None:
    result = cached_result("gpt-1.3b-leaf-spine")
    utilization = get_link_load(result).utilization(result.step_time_s)
    plot_network(result.plan, path, utilization=utilization)


def comparison(path: Path) -> None:
    plan = load_example_plan("llama3-8b-8gpu")
    rehearsal.compare(plan, plan.replace({"parallelism.tensor": 4})).plot(path)


def scaling(path: Path) -> None:
    plan = load_example_plan("resnet50-16gpu-ethernet")
    rehearsal.scale(plan, {"cluster.nodes": [1, 2, 4, 8]}).plot(path)


def splits(path: Path) -> None:
    sweep_axes = {"parallelism.tensor": [4, 8], "parallelism.pipeline": [8, 16]}
    rehearsal.scale(load_example_plan("gpt-175b-512gpu"), sweep_axes).plot(path)


def learning(path: Path) -> None:
    plan = load_example_plan("resnet50-16gpu-ethernet")
    local_sgd_plan = plan.replace({"synchronization": {"scheme": "local-sgd", "period": 8}})
    rehearsal.learn([plan, local_sgd_plan], batches=20, rates=[0.5]).plot(path)


# Each function's name is also the name of its reference image.
PLOTS = (breakdown, timeline, network, comparison, scaling, splits, learning)


def page(path: Path) -> None:
    """Take a screenshot of the HTML report."""
    source = path.with_suffix(".html")
    cached_result("mlp-1gpu-small").to_html(source)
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
    """Downsample an image to greyscale by averaging square blocks."""
    grey = imread(path)[..., :3].mean(axis=2)
    block_size = grey.shape[1] // THUMBNAIL_WIDTH
    height, width = (length // block_size for length in grey.shape)
    blocks = grey[: height * block_size, : width * block_size].reshape(
        height, block_size, width, block_size
    )
    return blocks.mean(axis=(1, 3))


def render_thumbnail(draw: Callable[[Path], None], folder: Path) -> np.ndarray:
    path = folder / f"{draw.__name__}.png"
    draw(path)
    return thumbnail(path)


def image_difference(actual: np.ndarray, reference: np.ndarray) -> float:
    """Return the mean difference over pixels that are non-white in either image."""
    if actual.shape != reference.shape:
        return 1.0
    non_white = np.minimum(actual, reference) < 0.98
    return float(np.abs(actual - reference)[non_white].mean())


def load_reference(name: str) -> np.ndarray:
    return imread(REFERENCE_DIR / f"{name}.png")[..., 0]


def write_changed_images() -> None:
    """Replace the references that no longer match. Look at each before you commit it."""
    with TemporaryDirectory() as folder:
        for draw in (*PLOTS, page) if BROWSER else PLOTS:
            path = REFERENCE_DIR / f"{draw.__name__}.png"
            actual = render_thumbnail(draw, Path(folder))
            if (
                not path.exists()
                or image_difference(actual, load_reference(path.stem)) >= TOLERANCE
            ):
                imsave(path, actual, cmap="gray", vmin=0, vmax=1)
