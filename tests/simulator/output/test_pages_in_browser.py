"""The pages of sweeps, searches and comparisons in headless Chromium: wide, narrow and printed."""

import re
import shutil

import pytest
from playwright.sync_api import sync_playwright

import rehearsal as rh
from tests.samples.offers import HOSTILE_TITLE, KEEP, list_offers, make_offer

BROWSERS = ("chromium", "chromium-browser", "google-chrome")  # else Playwright's own
LIMITS = {"days": 6, "cost": 2e6}
RESULTS = {
    "offers": lambda: rh.search(
        [make_offer("Cheap", title=HOSTILE_TITLE), *list_offers()[1:]],
        "cost",
        within=LIMITS,
        keep=KEEP,
    ),
    "layouts": lambda: rh.search(make_offer("Fast"), keep=KEEP[1:4]),
    "curves": lambda: rh.scale(list_offers(), {"nodes": [1, 2]}, within=LIMITS),
    "changes": lambda: rh.compare(*list_offers()[:2]),
    "baseline": lambda: rh.compare(list_offers()),
}
PRINTED_WIDTH = 688  # pixels of A4 within the margins
MIN_FONT_SIZE = 10  # pixels
# What a reader cannot see without scrolling sideways. The labels of a figure lie within it.
HIDDEN = """() => [...document.querySelectorAll('td, th, pre, svg, svg text')]
    .filter(element => {
        const box = element.getBoundingClientRect();
        const frame = (element.ownerSVGElement ?? document.body).getBoundingClientRect();
        const overflows = element.tagName == 'PRE' && element.scrollWidth > element.clientWidth;
        return box.width && (overflows || box.left < frame.left - 2 || box.right > frame.right + 2);
    })
    .map(element => element.textContent)"""
FONT_SIZES = """() => [...document.querySelectorAll('svg text')]
    .filter(text => text.getBoundingClientRect().width)
    .map(text => parseFloat(getComputedStyle(text).fontSize)
        * Math.hypot(text.getScreenCTM().a, text.getScreenCTM().b))"""


@pytest.fixture(scope="module")
def browser():
    with sync_playwright() as playwright:
        executable = next(filter(None, map(shutil.which, BROWSERS)), None)
        browser = playwright.chromium.launch(executable_path=executable, args=["--disable-quic"])
        yield browser
        browser.close()


@pytest.mark.parametrize("name", RESULTS)
def test_a_page_fits_a_screen_a_phone_and_two_sheets(browser, tmp_path, name):
    path = tmp_path / "page.html"
    RESULTS[name]().to_html(path)
    page = browser.new_page()
    requests = []
    page.on("request", lambda request: requests.append(request.url))
    page.goto(path.as_uri())
    assert page.title() == page.inner_text("h1")
    assert page.locator("script").count() == 0

    for width in (1200, 375):
        page.set_viewport_size({"width": width, "height": 700})
        assert page.evaluate("document.documentElement.scrollWidth") == width
        assert page.evaluate(HIDDEN) == []
        assert page.locator("figure:visible").count() == 1
        assert min(page.evaluate(FONT_SIZES)) >= MIN_FONT_SIZE
        decision = page.locator(".lead").bounding_box()
        assert decision["y"] + decision["height"] < 700

    page.emulate_media(media="print")
    page.set_viewport_size({"width": PRINTED_WIDTH, "height": 1000})
    assert page.evaluate(HIDDEN) == []
    page.evaluate("document.getElementById('plans').remove()")
    for paper in ("A4", "Letter"):
        assert len(re.findall(rb"/Type /Page\b", page.pdf(format=paper))) in {1, 2}
    assert requests == [path.as_uri()]
    page.close()
