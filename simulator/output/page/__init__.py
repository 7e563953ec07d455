"""A prediction as one page that opens in a browser, offline, and says all of it.

The answer comes first, then where the step goes, what runs when, what fills memory,
which keys move the time most, sliders over predictions made beforehand, and on what
all of it rests. The page loads nothing and needs no script but for the sliders.
"""

from rehearsal.simulator.output.page.document import page_of

__all__ = ["page_of"]
