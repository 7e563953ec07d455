"""The quickstart notebook, results with dollars and `explore`, in JupyterLab in headless Chromium.

`make browser` installs the browser. With `REHEARSAL_SCREENSHOTS=FOLDER`, the test saves
pictures there; `explore.png` is the one in the manual.
"""

import json
import os
import re
import secrets
import shutil
import socket
import subprocess
import sys
import time
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest
from nbformat.v4 import new_code_cell
from PIL import Image
from playwright.sync_api import expect, sync_playwright

from rehearsal import Plan, simulate
from rehearsal.units import format_dollars, format_quantity
from tests.paths import ROOT

BROWSERS = ("chromium", "chromium-browser", "google-chrome")  # else Playwright's own
TIMEOUT_S = 120  # for each wait, on a busy machine
# Without these, JupyterLab renders only the visible cells and asks about news.
LAB_SETTINGS = {
    "notebook-extension/tracker": {"windowingMode": "none"},
    "apputils-extension/notification": {"fetchNews": "false", "checkForUpdates": False},
}
TITLE = r"From $5 to $7, 50% of \(x\) <i>"
# Cells that follow those of the quickstart, by the name of their screenshot.
EXTRA_CELLS = {
    "cost-sweep": f"""
from rehearsal import Plan
priced = Plan(
    title={TITLE!r},
    model={{"name": "gemma3-27b", "sequence_length": 8192}},
    batch={{"global": 512}},
    training={{"library": "torchtitan"}},
    cluster={{"device": "h100", "nodes": 8, "gpus_per_node": 8}},
    run={{"tokens": 200e9}},
)
scale(priced, {{"node_mtbf": ["264 d", "12 h"], "device": ["h100", "b200"]}}, show="cost")""",
    "cluster-search": """
from rehearsal import search
small = priced.replace(model="llama3.2-1b", global_=16, nodes=1, library="ddp")
search(small, over={"device": ["h100", "b200"]}, objective="cost")""",
    "oom": "simulate(priced.replace(micro=4))",
}
CONTROL_CELL = 'from IPython.display import HTML; HTML("<p>$x^2$</p>")'
FOLDER_VARIABLES = (
    *("JUPYTER_CONFIG_DIR", "JUPYTER_DATA_DIR", "JUPYTER_RUNTIME_DIR", "IPYTHONDIR"),
    *("JUPYTERLAB_SETTINGS_DIR", "JUPYTERLAB_WORKSPACES_DIR"),
)


@pytest.fixture
def quickstart_url(tmp_path):
    """Serve the quickstart notebook with more cells on loopback, without a checkout."""
    served = tmp_path / "served"
    notebook = json.loads((ROOT / "notebooks" / "quickstart.ipynb").read_text(encoding="utf-8"))
    notebook["cells"] += [
        new_code_cell(source, id=name)
        for name, source in {**EXTRA_CELLS, "control": CONTROL_CELL}.items()
    ]
    served.mkdir()
    (served / "quickstart.ipynb").write_text(json.dumps(notebook))
    for name, settings in LAB_SETTINGS.items():
        path = tmp_path / "JUPYTERLAB_SETTINGS_DIR" / f"@jupyterlab/{name}.jupyterlab-settings"
        path.parent.mkdir(parents=True)
        path.write_text(json.dumps(settings))
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    token = secrets.token_hex()
    command = [
        *(sys.executable, "-m", "jupyterlab", "--no-browser", "--allow-root", "--ip=127.0.0.1"),
        *(f"--port={port}", "--port-retries=0", f"--ServerApp.root_dir={served}"),
        *("--LabApp.extension_manager=readonly", "--LabApp.expose_app_in_browser=True"),
    ]
    environment = {name: str(tmp_path / name) for name in FOLDER_VARIABLES}
    with subprocess.Popen(
        command, env={**os.environ, **environment, "JUPYTER_TOKEN": token}
    ) as server:
        try:
            wait_for_server(server, port)
            yield f"http://127.0.0.1:{port}/lab/tree/quickstart.ipynb?token={token}"
        finally:
            server.terminate()  # it stops its kernels


def wait_for_server(server, port):
    """Wait for an HTTP response, since JupyterLab opens and closes the port before it serves."""
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        connection = HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)
        with closing(connection), suppress(ConnectionError):
            connection.request("GET", "/api")
            connection.getresponse().read()
            return
        assert server.poll() is None, "JupyterLab has exited"
        assert time.monotonic() < deadline, "JupyterLab timed out"
        time.sleep(0.1)


@pytest.fixture
def page():
    expect.set_options(timeout=1000 * TIMEOUT_S)
    with sync_playwright() as playwright:
        executable = next(filter(None, map(shutil.which, BROWSERS)), None)
        browser = playwright.chromium.launch(executable_path=executable, args=["--disable-quic"])
        page = browser.new_page(viewport={"width": 1200, "height": 1000})
        page.set_default_timeout(1000 * TIMEOUT_S)
        yield page
        browser.close()


def save_screenshot(element, name):
    if folder := os.environ.get("REHEARSAL_SCREENSHOTS"):
        path = Path(folder) / f"{name}.png"
        element.screenshot(path=path)
        with Image.open(path) as image:
            small = image.convert("RGB").quantize(128, Image.Quantize.FASTOCTREE)
        small.save(path, optimize=True)


def run_all_cells(page):
    page.wait_for_function(
        "() => window.jupyterapp?.shell.currentWidget?.sessionContext?.session?.kernel?.status"
        " === 'idle'"
    )
    assert page.evaluate("() => jupyterapp.commands.execute('notebook:run-all-cells')")
    page.evaluate("() => jupyterapp.shell.collapseLeft()")


def type_into(panel, label, text):
    field = panel.get_by_label(label, exact=True)
    field.fill(text)
    field.press("Enter")


def check_untrusted_outputs(page):
    """Check the stored outputs, whose styles JupyterLab removes until the notebook has run."""
    summary = page.locator(".rehearsal").first
    expect(summary).to_contain_text("total")
    assert page.locator(".jp-OutputArea style").count() == 0
    assert re.search(r"\d\n[\d,]+ total", summary.inner_text())
    save_screenshot(summary, "untrusted")


def check_dollars_and_widths(page):
    """Check that results show their text as it is, and need no horizontal scrolling."""
    *cells, control = page.locator(".jp-CodeCell").all()[-len(EXTRA_CELLS) - 1 :]
    expect(control.locator("mjx-container")).to_have_count(1)  # so MathJax has run
    for name, cell in zip(EXTRA_CELLS, cells, strict=True):
        result = cell.locator(".rehearsal")
        save_screenshot(result, name)
        assert len(re.findall(r"\$\d[\d,.]{2,}", result.text_content())) >= 2, name
    sweep_text, _, oom_text = (cell.locator(".rehearsal").inner_text() for cell in cells)
    assert TITLE in sweep_text
    assert TITLE in oom_text
    assert "remedy" in oom_text
    assert page.locator(".rehearsal mjx-container").count() == 0
    for table in page.locator(".rehearsal table:visible").all():
        cell_width = table.evaluate("table => table.closest('.rehearsal').clientWidth")
        assert table.bounding_box()["width"] <= cell_width + 1, table.inner_text()


def test_quickstart_runs_and_a_changed_control_changes_the_figures(quickstart_url, page):
    page.goto(quickstart_url)
    check_untrusted_outputs(page)
    run_all_cells(page)

    outputs = page.locator(".jp-Notebook .jp-OutputArea-output")
    expect(page.locator(".jp-CodeCell .jp-InputPrompt").last).to_have_text(re.compile(r"\[\d+\]"))
    expect(outputs.filter(has_text="Traceback")).to_have_count(0)
    expect(outputs.locator("img")).to_have_count(3)
    assert all(outputs.locator("img").evaluate_all("all => all.map(img => img.naturalWidth)"))
    check_dollars_and_widths(page)

    plan = Plan.load(ROOT / "plans" / "llama3-70b-64gpu.toml").replace(tokens=100e9)
    panel = page.locator(".rehearsal-explorer")
    figures = panel.locator(".headlines b")

    def expect_figures_of(expected_plan):
        result = simulate(expected_plan)
        expect(figures.nth(1)).to_have_text(format_quantity(result.step_time_s, "s"))
        expect(figures.nth(3)).to_have_text(format_dollars(result.cost.money))

    expect_figures_of(plan)
    first_figures = figures.all_inner_texts()
    panel.get_by_label("GPU", exact=True).select_option("b200-sxm-180gb")
    type_into(panel, "nodes", "4")
    changed = plan.replace(gpu="b200-sxm-180gb", nodes=4)
    expect_figures_of(changed)
    assert figures.all_inner_texts() != first_figures
    expect(panel).to_contain_text(f"baseline: {first_figures[3]}")
    page.evaluate("() => document.activeElement.blur()")
    save_screenshot(panel, "explore")

    markup = "<i id=injected>$x$</i>"
    type_into(panel, "nodes", markup)
    expect(panel.get_by_role("alert")).to_contain_text(f"expected an integer, got '{markup}'")
    expect(page.locator("#injected")).to_have_count(0)
    expect_figures_of(changed)

    type_into(panel, "nodes", "2")
    expect(panel.get_by_role("alert")).to_contain_text("is not divisible by TP 4 x PP 4 x CP 2")
    save_screenshot(panel, "invalid")
    panel.get_by_role("button", name="Find best layout").click()
    expect(panel).to_contain_text("fastest layout found")
    expect(panel).to_contain_text("16 x b200-sxm-180gb")
    expect(figures.first).to_have_text("fits")
    save_screenshot(panel, "best")

    panel.get_by_role("button", name="Back to baseline").click()
    expect_figures_of(plan)
    expect(panel.get_by_label("nodes", exact=True)).to_have_value("8")
