"""The folders of the checkout, so that no test depends on how deep its own folder is."""

from pathlib import Path

TESTS_DIR = Path(__file__).parent
ROOT = TESTS_DIR.parent
