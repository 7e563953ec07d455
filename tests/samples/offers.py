"""Three small offers for one job, and a reader of the HTML pages that are made from them."""

from html.parser import HTMLParser

from rehearsal import Plan

HOSTILE_TITLE = """=1+1 </style><script>document.title='x'</script> $x$ "a" `id` it's"""
KEEP = ["tp", "pp", "cp", "zero", "recompute", "micro"]  # a search then predicts one layout
_HARDWARE = {"Cheap": ("a100", 0.5), "Middle": ("h100", 2.0), "Fast": ("b200", 8.0)}


def make_offer(name, **changes):
    """Return an offer. The faster ones cost more, per hour and in total."""
    device, price = _HARDWARE[name]
    plan = Plan(
        title=name,
        model={"name": "llama3.2-1b", "layers": 2, "sequence_length": 2048},
        batch={"global": 16, "micro": 4},
        cluster={"device": device, "gpus_per_node": 2},
        run={"tokens": 1e11, "price": price},
    )
    return plan.replace(changes)


def list_offers(**changes):
    return [make_offer(name, **changes) for name in _HARDWARE]


def save_offers(folder):
    """Write `a.toml`, `b.toml` and `c.toml`."""
    for stem, offer in zip("abc", list_offers(), strict=True):
        offer.save(folder / f"{stem}.toml")


class Page(HTMLParser):
    """The tags of a page, and the texts that a reader would copy from it."""

    def __init__(self, html):
        super().__init__()
        self.tags = []
        self.texts = {"h1": [], "h3": [], "pre": [], "text": []}
        self._open = None
        self.feed(html)

    def handle_starttag(self, tag, attrs):
        self.tags.append(tag)
        if tag in self.texts:
            self._open = tag
            self.texts[tag].append("")

    def handle_endtag(self, tag):
        if tag == self._open:
            self._open = None

    def handle_data(self, data):
        if self._open:
            self.texts[self._open][-1] += data

    @property
    def command(self):
        return self.texts["pre"][0]

    @property
    def plans(self):
        """The text of each file, without the line break that a browser drops."""
        texts = [text.removeprefix("\n") for text in self.texts["pre"][-len(self.texts["h3"]) :]]
        return dict(zip(self.texts["h3"], texts, strict=True))
